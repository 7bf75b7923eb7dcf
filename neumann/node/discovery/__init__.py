"""Decides which cluster and timeline a node belongs to, from its disk and the reports of its peers.

decision.py       what a starting node does: a pure decision table
formation.py      probes the peers, and forms or joins a cluster
progress.py       counts the progress of a restore or a catch-up, which probes report
diagnosis.py      explains a failed probe
quorum_loss.py    recovery instructions after a loss of quorum
other_cluster.py  the remedy for peers that belong to different clusters
split_brain.py    split-brain detection; fencing.py has the fencing rule
fencing_advice.py the reasons and remedies that fencing prints
"""
