"""Read-only checks of a data directory and of single files. They work beside a running server."""
