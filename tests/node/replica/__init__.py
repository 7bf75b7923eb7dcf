"""The write path and its maintenance, on real nodes."""
