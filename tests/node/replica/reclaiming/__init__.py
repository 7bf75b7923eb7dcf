"""How a node frees disk space."""
