"""The two programs: `neumann`, the server, and `neumann-admin`, the operator's tool.

server.py       `neumann`
server_log.py   the format of its log
admin.py        the entry point of `neumann-admin`
healthcheck.py  the HEALTHCHECK of the image
commands.py     its commands, and the module of each
call.py         the options that all commands share
option_groups.py  the order and the headings of the options in a command's help
options.py      --repo, --data-dir and recovery targets
store_repository.py  the repository of a stopped store in --data-dir
command_line.py builds commands for the user to paste
row_keys.py     --key-json, and how tuple keys are shown
settings.py     finds and reads the configuration file
security.py     checks the files and settings of [security]
http_client.py  the client of a node's HTTP port
peer_names.py   warns of peers whose names do not resolve
offline.py      reads rows without a node
certificates.py issues node certificates
output.py       tables, numbers and progress bars
termination.py  SIGTERM and SIGHUP
extras.py       the message for a package that is not installed

The other modules hold commands. They parse and print, and leave most logic to the library.
"""

import sys

if sys.platform == "win32":
    sys.exit("neumann and neumann-admin need Linux or macOS; on Windows use neumann.connect, or WSL")
