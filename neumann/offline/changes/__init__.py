"""What changed between two states in a repository: `Repository.diff` and `Repository.history`.

bounds.py    finds the state that a bound means
spans.py     replays the log between two states
skipping.py  leaves out the log in which a row did not change
states.py    reads a row with its expiry
compare.py   turns all that into changed rows
lines.py     writes and reads them as JSON Lines
spool.py     keeps intermediate results on disk
"""
