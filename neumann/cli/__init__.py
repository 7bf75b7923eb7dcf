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

The commands, which parse and print, and leave most logic to the library:
    status.py            status and cluster-status
    cluster.py           members and configuration
    credentials.py       cert-create and token-create
    rows/                reading and writing rows
    jobs.py              job queues
    compact.py           reclaiming disk space
    changes/             history, diff and revert
    backups/             snapshots and backup repositories
    archive.py           wal-list, wal-verify and wal-search
    archiving.py         archive-flush and archive-stop
    archive_check.py     archive-check
    push.py              wal-push
    receive.py           wal-receive
    restore.py           restoring a backup or a point in time
    recovery.py          init-cluster and rejoin
    aside.py             state that was set aside
    checks/              verify-checksums and inspect

What commands work on:
    options.py           declares --repo, --data-dir and recovery targets
    locations.py         resolves locations, and opens a repository or an archive
    data_directory.py    finds a node's data directory, and guards changes to it
    running_cluster.py   queries the running cluster for its timeline and archive
    store_repository.py  the repository of a stopped store in --data-dir
    node_repository.py   the repository of the node in --admin
    row_keys.py          --key-json, and how tuple keys are shown
    http_client.py       the client of a node's HTTP port
    connecting.py        the client for commands that use the Python API
    offline.py           reads rows without a node
    unserved.py          reads or opens the store in --data-dir if no node listens
    certificates.py      issues node certificates

What commands print:
    output.py            tables, numbers and progress bars
    option_groups.py     the order and the headings of the options in a command's help
    command_line.py      commands for the user to paste
    status_text.py       the text of status and cluster-status
    restore_summary.py   the plan and the result of a restore, and their JSON
    restore_text.py      the same as text
    next_steps.py        the steps that follow a restore
    restored_store.py    the options with which those steps reach the restored store
    peer_names.py        warnings about peers whose names do not resolve

Configuration and process:
    settings.py          finds and reads the configuration file
    security.py          checks the files and settings of [security]
    addresses.py         checks the addresses of [node]
    termination.py       SIGTERM and SIGHUP
    extras.py            the message for a package that is not installed
"""

import sys

if sys.platform == "win32":
    sys.exit("neumann and neumann-admin need Linux or macOS; on Windows use neumann.connect, or WSL")
