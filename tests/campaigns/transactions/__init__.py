"""A small, dense simulation of transactions, queues and counters: scripts/campaign sim-transactions."""
