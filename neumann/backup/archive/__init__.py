"""The archive of the log: the leader pushes segments, recovery reads them (decisions: The archive)."""
