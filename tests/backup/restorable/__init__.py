"""Which targets a repository can restore, and what `latest` means."""
