"""The benchmark of S3 requests reads from the console's source what an open console requests."""

from types import SimpleNamespace

from bench import s3_requests


def test_the_console_workload_finds_the_status_request():
    """Bug: the console had renamed the call, so every workload failed with a ValueError."""
    requested = []
    node = SimpleNamespace(get=requested.append)

    s3_requests._action(s3_requests.Workload("console"), node, db=None)()

    assert requested == ["/admin/status?cached=true", "/metrics"]
