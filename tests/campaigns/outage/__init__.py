"""`scripts/campaign outage`: every command and GET route, beside real nodes in the runbook's incidents.

site.py       the nodes and their repository
incidents.py  the steps that lead to each state
commands.py   the arguments of each command
forks.py      runs many commands at once
checker.py    what must hold in each state
"""
