"""The commands that show and undo changes: history, diff and revert."""
