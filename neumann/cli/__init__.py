"""The two programs: `neumann`, a server, and `neumann-admin`, the tool of an operator.

server.py            `neumann`
admin.py             the entry of `neumann-admin`; verbs.py has the table of its verbs

A verb is in the file of its heading in `neumann-admin --help`: cluster.py, data.py, snapshots.py, archive.py,
or recovery.py. Some verbs have a file of their own, because they are large or must start fast:

query.py             query                       replay.py     wal-replay, backup-restore
push.py              wal-push                    aside.py      aside-list, aside-return, aside-delete
receive.py           wal-receive                 inspect.py    inspect
verify_checksums.py  verify-checksums

call.py              the options of every verb   output.py     tables, numbers and progress bars for people
directories.py       --repo, --data-dir, ...     settings.py   the configuration file
extras.py            the message for a package that is not installed
"""

import sys

if sys.platform == "win32":
    sys.exit("neumann and neumann-admin need Linux or macOS; on Windows use neumann.connect, or WSL")
