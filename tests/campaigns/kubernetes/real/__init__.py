"""A real Kubernetes on one machine. `cluster.py` runs the scripts of this directory."""
