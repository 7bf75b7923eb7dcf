"""What a replica does with the reports of other nodes."""
