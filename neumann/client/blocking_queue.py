"""A name that a running 0.4.0 imports at first use. The guard tells it to restart."""

import neumann.upgrade_guard_0_5  # noqa: F401
