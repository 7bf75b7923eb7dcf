"""An outage of a repository."""

import neumann
import neumann.sync


class Outage:
    """Replaces a repository by a file, below which nothing can be written."""

    def __init__(self, repository):
        self.repository, self.unmounted = repository, repository.with_suffix(".unmounted")
        repository.rename(self.unmounted)
        repository.touch()

    def end(self):
        self.repository.unlink()
        self.unmounted.rename(self.repository)


def is_uploaded(repository, key):
    with neumann.Repository(repository).open_at("latest") as past:
        return past.get("t", key) is not None
