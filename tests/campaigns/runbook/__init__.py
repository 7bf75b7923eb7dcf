"""Ages three real nodes by 40 days under the original runbook's jobs, and then runs its three restores."""
