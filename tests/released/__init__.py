"""What each release promised: its stored data opens, and its public surface is still there.

vN.tar.gz has the data of three nodes and their archive, vN-surface.json the facts of the surface.
`python -m tests.released vN` writes both with the code of this checkout. repositories-vN.tar.gz has what
`protect` wrote over two timelines, in a directory and as the objects of a bucket. embedded-vN.tar.gz has the
stores of test_embedded.py. v3.1 is release 0.4.0, which added typed rows, tuple keys and jobs within version
3: application-v3.1.tar.gz has them. v3.2 is release 0.5.0, which added reverts, unique jobs and copies with
backups only: repairs-v3.2.tar.gz has them. v3.3 is release 0.6.0, which added reverts by field and cursors
of `find`: undone-v3.3.tar.gz has them. v3.4 is release 0.7.0, which added the names of writers:
writers-v3.4.tar.gz has them. v4 is release 0.8.0, which added full merges at feature level 4:
merged-v4.tar.gz has them. v4.1 is release 0.9.0, which follows the retention limits that a repository has
recorded: replaced-v4.1.tar.gz has them, and a cluster with a replaced member. v4.2 is release 0.10.0, which
added no format: replaced-v4.2.tar.gz has the same cluster as that release stored it. v4.3 is release 0.11.0,
whose check records have no colons in their names: replaced-v4.3.tar.gz has them, in the same cluster. v4.4 to
v4.6 are the releases 0.12.0 to 0.14.0, which added no format: replaced-v4.4.tar.gz to replaced-v4.6.tar.gz
have that cluster again.
"""
