"""A store that several processes share, and that can have peers and backups.

Its node runs in a separate node process, because an application that blocks its event loop or holds the GIL
would otherwise cause elections, and because the node must outlive any one web worker.

options.py   the arguments of `neumann.open`, validated
store.py     `SharedStore`: a client of the node process, over a Unix socket
process.py   the node process
leftover.py  whether it replaces an old directory at the start
closing.py   whether its last upload was complete
control.py   its attached applications
admin_socket.py   its HTTP API, for neumann-admin

env/attachment.py starts and supervises the process, and env/local.py has its files.
"""
