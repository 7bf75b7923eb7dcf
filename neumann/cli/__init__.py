"""The two programs: `neumann`, the server, and `neumann-admin`, the operator's tool.

server.py       `neumann`
admin.py        the entry point of `neumann-admin`
commands.py     its commands, and the module of each
call.py         the options that all commands share
directories.py  --repo, --data-dir and recovery targets
settings.py     finds and reads the configuration file
output.py       tables, numbers and progress bars
extras.py       the message for a package that is not installed

The other modules hold commands. They parse and print; the logic is in the library.
"""

import sys

if sys.platform == "win32":
    sys.exit("neumann and neumann-admin need Linux or macOS; on Windows use neumann.connect, or WSL")
