"""A module name that 0.3.0 uses while it runs, also after this release was installed over it."""
