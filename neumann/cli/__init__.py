"""The two programs: `neumann`, the server, and `neumann-admin`, the operator's tool.

The server:
    server.py            its entry point
    server_log.py        the format of its log
    healthcheck.py       the HEALTHCHECK of the container image

How `neumann-admin` runs a command, in this order:
    admin.py             its entry point
    commands.py          finds the command, and turns an error into an exit code
    command_table.py     lists the commands, and the module of each
    parsing.py           parses the command's arguments
    call.py              passes the options that all commands share, as a `Call`

What commands work on:
    options.py           --repo, --data-dir and recovery targets
    store_repository.py  the repository of a stopped store in --data-dir
    row_keys.py          --key-json, and how tuple keys are shown
    http_client.py       the client of a node's HTTP port
    connecting.py        the client for commands that use the Python API
    offline.py           reads rows without a node
    certificates.py      issues node certificates

What commands print:
    output.py            tables, numbers and progress bars
    option_groups.py     the order and the headings of the options in a command's help
    command_line.py      commands for the user to paste
    next_steps.py        the steps that follow a restore
    peer_names.py        warnings about peers whose names do not resolve

Configuration and process:
    settings.py          finds and reads the configuration file
    security.py          checks the files and settings of [security]
    addresses.py         checks the addresses of [node]
    termination.py       SIGTERM and SIGHUP
    extras.py            the message for a package that is not installed

The other modules hold commands. They parse and print, and leave most logic to the library.
"""

import sys

if sys.platform == "win32":
    sys.exit("neumann and neumann-admin need Linux or macOS; on Windows use neumann.connect, or WSL")
