"""An application of 0.3.0 restarts its node process under this name."""

from neumann.embedded.node_process import main

__all__ = ["main"]
