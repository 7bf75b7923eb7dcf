"""The deterministic simulator: a second full implementation of each interface of neumann/env.

Start with scenario.py, which runs one seed. world.py connects the machines, the network and the clients, and
checkers/ has the invariants that a run must keep.
"""
