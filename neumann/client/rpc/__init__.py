"""The RPC connection of a client.

transport.py  `RpcTransport`, which limits and retries requests
contact.py    finds the leader, for one event loop
dialer.py     connects to one node, and greets it
cluster.py    what all connections of a client know about its cluster
host_name.py  the IP addresses of a name, and the order in which they are dialled
session.py    makes retried writes idempotent
link.py       one connection
urgent.py     the connection that renews and releases leases
blocking.py   the connection that the threads of a sync store use directly
"""
