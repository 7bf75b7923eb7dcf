"""Runs a real Kubernetes on one machine. `cluster.py` calls the scripts of this directory."""
