"""Differential testing: neumann's Raft core and etcd's, the "oracle", get the same inputs and must agree.

    schedules.py     drives a cluster of neumann's cores with random inputs
    recorder.py      records each input of each node, translated for etcd by words.py
    etcd.py          runs an etcd node for each of those nodes, which takes the recorded inputs
    differences.py   compares both nodes and their replies after each input, and lists the allowed differences

Only neumann's messages travel between the nodes. So every schedule of losses, duplicates, reorderings,
partitions and crashes means the same on both sides, message by message. etcd makes only the decisions: whom
to vote for, what to append, truncate, commit or refuse, when to step down, and which reads are confirmed.
"""
