"""A short, busy simulation of transactions, queues, locks and counters: scripts/campaign sim-transactions.

All scenarios run the real client (client.py) against three simulated nodes whose leader keeps changing:

    scenario.py        transactions; its clients are in workload.py and queueing.py, its oracle in checker.py
    queue_scenario.py  queue workers; its clients and checks are in working.py and bad_jobs.py
    lock_scenario.py   the holders and waiters of a lock; its contenders are in locking.py
"""
