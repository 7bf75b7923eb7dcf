"""Three instances of one application, each with its own disk, share one repository in virtual time.

blocking.py  threads that pause at requests, so that the requests of instances interleave
instance.py  one run of the real `open` and `close`
bucket.py    the repository, and what an operator does with it
checker.py   the rule, judged from what the application was told
times.py     restores to random times in the listed windows
world.py     the steps of the application and the operator
scenario.py  the episodes that a seed chooses
faults.py    the faults that the campaign must find when they are planted
"""
