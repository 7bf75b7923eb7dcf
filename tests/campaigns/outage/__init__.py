"""`scripts/campaign outage`: tests every command, GET route and alert on real nodes in each incident.

site.py       the nodes and their repository
incidents.py  the steps that lead to each state
remedies.py   the steps that end each incident
commands.py   the arguments of each command
forks.py      runs many commands at once
checker.py    what the commands and routes must do in each state
alerts.py     the same for the alert rules
"""
