"""The dead ends of a protected store without peers, and of its repository, with real processes.

stores.py       the kinds of store, and their files
incidents.py    what happens to them, and which rows each side of the choice must end with
walk.py         an operator who pastes the printed commands, until the store is SAFE and its checks pass
"""
