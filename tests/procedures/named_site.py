"""A cluster whose nodes know each other by DNS name, for test_name_servers.py.

The cluster runs in a child process (`serve`), which has its own network namespace and name servers. A test
sends it pickled requests: how names shall resolve (`Dns`), and which commands to run then (`Program`).

n1 and n2 serve, and n3 is stopped. Commands run on copies of n2's directory, so n1 is their only live peer.
"""

import os
import pickle
import pty
import shutil
import socket
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.support.cluster import BIN, ONE_LEADER, Cluster, CommandResult
from tests.support.name_server import LIVE, NameServers
from tests.support.repositories import created

NODES = "127.0.0.5"
"""The address on which all nodes listen."""
DROPS = "127.0.0.1"
"""This address drops packets. The resolver sorts it first, because it is closest to the caller's own."""
PORTS = {"n1": 17001, "n2": 17002, "n3": 17003}
PEERS = {node_id: f"{node_id}.test:{port}" for node_id, port in PORTS.items()}
_PATIENT_RESOLVER = "timeout:30 attempts:5"
_PROGRAM_TIMEOUT_S = 120
"""Less than a hung lookup takes with that resolver, so a program that waits for one fails."""


class Dns(NamedTuple):
    """How names resolve.

    Attributes:
        ips: The addresses of every node's name. Without any, the names are unknown.
        delay_s: How long a name server takes to respond.
        servers: The name servers that the resolver uses.
        hung: The node ids whose lookups get no response.
    """

    ips: tuple[str, ...] = (NODES,)
    delay_s: float = 0.0
    servers: tuple[str, ...] = (LIVE,)
    hung: tuple[str, ...] = ()


class Program(NamedTuple):
    """A command line to run as n2.

    Attributes:
        has_data: The data directory is a copy of n2's, and not empty.
        has_terminal: Standard input is a terminal, on which the operator confirms the prompt.
        has_config: The command gets n2's configuration file. Otherwise it gets only `--data-dir`.
    """

    words: tuple[str, ...]
    has_data: bool = True
    has_terminal: bool = False
    has_config: bool = True


@contextmanager
def named_site(root):
    """Start the site, and yield `run(dns, programs)`.

    `programs` maps names to `Program`s. `run` runs them concurrently, and returns their results by name.
    """
    command = [sys.executable, "-c", f"import {__name__} as site; site.serve({str(root)!r})"]
    checkout = Path(__file__).parents[2]
    with subprocess.Popen(command, cwd=checkout, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:

        def run(dns, programs):
            pickle.dump((dns, programs), process.stdin)
            process.stdin.flush()
            return pickle.load(process.stdout)

        yield run


def serve(directory):
    """Run the site in the child process: serve the requests of `named_site` until standard input closes."""
    root = Path(directory)
    servers = NameServers(root)
    _configure_dns(servers, Dns())
    hosts = {node_id: f"{NODES}:{port}" for node_id, port in PORTS.items()}
    with Cluster(root, hosts=hosts, is_closed=False) as cluster, ExitStack() as stack:
        _prepare_cluster(cluster)

        # Make DROPS drop packets: the kernel ignores new connections to a port whose backlog is full.
        for port in PORTS.values():
            stack.enter_context(socket.create_server((DROPS, port), backlog=0))
            stack.enter_context(socket.create_connection((DROPS, port)))
        _configure_dns(servers, Dns((DROPS, NODES)))
        *_, first_address = socket.getaddrinfo("n1.test", 1)[0]
        assert first_address == (DROPS, 1)

        while sys.stdin.buffer.peek():
            dns, programs = pickle.load(sys.stdin.buffer)
            _configure_dns(servers, dns)
            with ThreadPoolExecutor(len(programs)) as pool:
                running = {
                    name: pool.submit(_run_program, cluster, program) for name, program in programs.items()
                }
            pickle.dump({name: future.result() for name, future in running.items()}, sys.stdout.buffer)
            sys.stdout.flush()

        for member in cluster.running():
            member.kill()


def _configure_dns(servers, dns):
    servers.records = {node_id: list(dns.ips) for node_id in PEERS if dns.ips}
    servers.delay_s = dns.delay_s
    servers.hung = set(dns.hung)
    servers.use(dns.servers, _PATIENT_RESOLVER if dns.hung else "timeout:5")


def _prepare_cluster(cluster):
    """Bootstrap the cluster with one row and one backup, copy n2's directory to image/, and stop n3."""
    for member in cluster.members:
        member.write_config(PEERS, ONE_LEADER)
    cluster.start("--bootstrap")
    cluster.wait_voters(3)
    cluster["n1"].must_request("PUT", "/kv/t/k", "value")
    created(cluster.root / "backups")
    cluster["n1"].must_admin("backup", "--repo", cluster.root / "backups")

    cluster["n2"].stop()
    shutil.copytree(cluster["n2"].data, cluster.root / "image", symlinks=True)

    cluster.start()
    cluster["n3"].stop()
    cluster.wait_serving()
    cluster["n2"].write_config(PEERS, {})  # The commands get the default timeouts.


def _run_program(cluster, program):
    """Run a program on a data directory of its own, and return its exit code and output."""
    data = tempfile.mkdtemp(dir=cluster.root)
    if program.has_data:
        shutil.copytree(cluster.root / "image", data, symlinks=True, dirs_exist_ok=True)

    name, *arguments = program.words
    settings = {}
    if program.has_config:
        settings = {"NEUMANN_CONFIG": str(cluster["n2"].config), "NEUMANN_NODE__DATA_DIR": data}
    else:
        arguments += ["--data-dir", data]

    keyboard, terminal = pty.openpty()
    try:
        os.write(keyboard, b"y\n")
        done = subprocess.run(
            [BIN / name, *arguments],
            cwd=cluster.root,
            env=os.environ | settings,
            stdin=terminal if program.has_terminal else subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=_PROGRAM_TIMEOUT_S,
        )
    finally:
        os.close(keyboard)
        os.close(terminal)
    return CommandResult(done.returncode, done.stdout, done.stderr)
