"""Runs our core beside etcd's raft with the same inputs. One table lists the allowed differences.

`recorder.py` runs a cluster of ours under a random schedule (`schedules.py`). For every input of every node
it writes down the same input in etcd's terms (`words.py`). `etcd.py` runs an etcd node for each of ours,
which takes these inputs. `differences.py` compares both nodes and their answers after each input, and has the
table of allowed differences.

Only our messages travel between the nodes. So every schedule of losses, duplicates, reorderings, cuts and
crashes means the same on both sides, message by message, and both always have heard the same. etcd makes only
the decisions: whom to vote for, what to append, cut, commit or refuse, when to step down, and which reads are
confirmed.
"""
