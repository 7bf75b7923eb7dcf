"""The search over the seeds of the simulator in tests/sim, and the planted bugs that it must find."""
