"""Decides which cluster and timeline a node belongs to, from its disk and the reports of its peers.

A *peer probe* is a call of the RPC `who`, and a *report* is the peer's response. A *silent* peer sent none.
In this package, "probe" always means a peer probe.

states.py          what a node knows about its own disk and about each peer
local_disk.py      reads the state of the data directory
formation.py       probes the peers, and forms or joins a cluster
report_parsing.py  converts the response to a probe
stopped_node.py    finds the other members for a command on a stopped node
decision.py        what a starting node does: a pure decision table
progress.py        counts the progress of a restore or a catch-up, which probes report

split_brain.py     decides whether a node serves while its cluster may have another timeline
timeline_prober.py probes the nodes that may be on another timeline
timeline_view.py   what those probes have shown, and why the node does not serve
lower_side.py      what the old timeline does about a restored one
higher_side.py     what a restored timeline does about the old one
fencing.py         the rule that decides which timeline ends
fencing_advice.py  the reasons and remedies that fencing prints

remedies.py        chooses the remedy for a node that cannot serve
quorum_loss.py     recovery instructions after a loss of quorum
other_cluster.py   the remedy for peers that belong to different clusters
diagnosis.py       explains a failed probe
address_check.py   finds mistakes in the configured addresses
"""
