"""Simulates an outage of a backup repository, and checks which writes have reached one."""

import neumann
import neumann.sync


class Outage:
    """Replaces a repository by a file, below which nothing can be written, from now until `end`."""

    def __init__(self, repository):
        self.repository = repository
        self.unmounted = repository.with_suffix(".unmounted")
        repository.rename(self.unmounted)
        repository.touch()

    def end(self):
        self.repository.unlink()
        self.unmounted.rename(self.repository)


def is_uploaded(repository, key):
    """Return whether a restore of the repository would have this key in the table "t"."""
    with neumann.Repository(repository).open_at("latest") as past:
        return past.get("t", key) is not None
