"""How a restored state gets into a data directory."""
