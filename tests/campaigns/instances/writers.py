"""Checks that two instances with working links never both acknowledge a write.

An instance is *displaced* when another one acknowledges a write while it is open. It must then refuse writes.
One that is cut off from the repository cannot know that, so it gets NOTICE_S after its link has returned.
"""

from tests.campaigns.instances.checker import require

NOTICE_S = 5.0
"""How soon an instance must find its successor. It reads the repository's writer record every 2 s."""


def has_working_link(instance):
    return instance.link.has_worked_for(NOTICE_S)


class Writers:
    """Follows the open instances. world.py reports the events."""

    def __init__(self):
        self._open = []
        self._opened_in_outage = set()
        self._displaced = {}
        """For each displaced instance, the first row that another one has acknowledged beside it."""

    def opened(self, instance):
        self._open.append(instance)
        if not has_working_link(instance):
            self._opened_in_outage.add(instance)

    def ended(self, instance):
        if instance in self._open:
            self._open.remove(instance)

    def acknowledged(self, instance, key):
        """Require that the instance was allowed to acknowledge this write, and displace the others."""
        if not has_working_link(instance):
            return

        rival_key = self._displaced.get(instance)
        require(not rival_key, "two writers", f"{key} was acknowledged after {rival_key}, with working links")

        for other in self._open:
            # An instance that has never reached the repository may still become its writer later.
            is_unknown = other in self._opened_in_outage and not has_working_link(other)
            if other is not instance and not is_unknown:
                self._displaced.setdefault(other, key)
