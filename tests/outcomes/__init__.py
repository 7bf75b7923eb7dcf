"""Tables of outcomes: what the rules on stored state do with every combination of their facts.

Each `NAME.txt` is the folded result of the questions in `NAME.py`. It begins with a legend of its facts.
harness.py explains the rows, and `scripts/outcomes` rewrites the tables.
"""
