# Copy this file and change every value. It has only the nodes, so that `ansible all -m systemd -a "name=neumann
# state=stopped"` stops the nodes and no other machine. The names are the node ids; never change them later.
all:
  hosts:
    n1: {ansible_host: n1.example.org, neumann_address: 10.0.0.1}
    n2: {ansible_host: n2.example.org, neumann_address: 10.0.0.2}
    n3: {ansible_host: n3.example.org, neumann_address: 10.0.0.3}
  vars:
    # Made by `python -m build --wheel`. A path on this machine; a relative one begins at the directory of site.yml.
    neumann_wheel: ../../dist/neumann-0.13.0-py3-none-any.whl
    # The backup repository; see docs/guides/repositories.md.
    neumann_protect: /mnt/backup
    # For Prometheus use an address that it can reach; others can reach it too (../prometheus/scrape.yml).
    neumann_admin_listen: 127.0.0.1:9090
    # A file on this machine with the token for HTTP, or "" for none. With a token, every curl needs its header.
    neumann_token_file: ""
