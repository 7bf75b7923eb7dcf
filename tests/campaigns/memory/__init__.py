"""Tests whether the memory of a cluster levels off under a steady, mixed workload with dying clients.

One client uses rows, expiry, transactions, `find`, SQL, locks, queues, watches and HTTP at fixed rates, over
a bounded set of rows. Every five seconds another client is killed while it holds a lock, a job, a pinned
view, watches and an unfinished request. The campaign first fills the table of sessions and the cache of HTTP
events, because their slow growth would look like a leak.
"""
