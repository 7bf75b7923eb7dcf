"""Replies of `/admin/status` for states that pass too quickly to be observed on a real node."""


def leader_status(**archive):
    """Return the status of a healthy leader without an archive, with the keys common to all releases.

    The keyword arguments replace fields of its `archive` section.
    """
    no_archive = {"on": False, "through": 0, "backlog_segments": 0, "lag_entries": 0, "lag_seconds": 0.0}
    no_archive |= dict.fromkeys(["command", "trouble", "last_file", "last_error"], "")
    no_archive |= dict.fromkeys(["recoverable_until", "recoverable_age_s", "last_success", "last_failure"])
    return {
        "verdict": "SAFE",
        "reason": "single node, no redundancy",
        "cluster_id": "ab" * 16,
        "timeline": "1-0123abcd",
        "leader": "n1",
        "commit_index": 1,
        "members": [],
        "paused": None,
        "archive": no_archive | archive,
    }
