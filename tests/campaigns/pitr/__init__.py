"""Restores of random histories to random targets."""
