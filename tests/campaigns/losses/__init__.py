"""Destroys all disks of a protected cluster of real processes, and measures the loss."""
