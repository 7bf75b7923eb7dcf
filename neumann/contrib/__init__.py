"""Backends for other frameworks: `neumann.contrib.django` and `neumann.contrib.apscheduler`.

Both frameworks require pickle. Whoever can write their tables, or a backup that is restored, can run code in
the application.
"""
