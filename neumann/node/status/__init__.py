"""Reports the state of a node and of its cluster.

verdict.py            decides whether the cluster is SAFE, and why not
report.py             builds the replies of cluster-info and cluster-status
gauges.py             collects the numbers for /metrics
members.py            tells which members respond, and how many voters there should be
"""
