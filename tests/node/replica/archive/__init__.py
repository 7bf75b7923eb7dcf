"""The leader's side of the archive."""
