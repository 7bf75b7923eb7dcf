"""`neumann`: runs one node until SIGTERM or SIGINT; SIGHUP has it read its configuration again.

It reads the configuration, starts the node and its two servers, prints one line when they are ready, and
stops them in the opposite order. An error is one line on standard error, and the exit code of its class.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import importlib
import json
import logging
import os
import socket
import sys
from typing import NoReturn, TextIO

import uvloop

from neumann import __version__
from neumann.cli import extras, output, security, settings
from neumann.config import Config, LogConfig, unknown_names
from neumann.env import daemon
from neumann.env.tls import tls_of
from neumann.errors import BadInput, NeumannError, StorageFailed
from neumann.format.names import Paths
from neumann.format.times import time_text
from neumann.node import startup
from neumann.node.formation import Formation
from neumann.runtime import real_env
from neumann.server.running import running

log = logging.getLogger("neumann")


def main() -> None:
    """The program."""
    output.keep_standard_streams()
    try:
        arguments = parser().parse_args()
        source = _Settings(arguments)
        config = source.read()
        for name in unknown_names(os.environ):
            _say(sys.stderr, f"neumann: environment: {name} has no effect; keys are like NEUMANN_NODE__ID\n")
        if arguments.check_config:
            security.check_files(config)
            sys.stdout.write(f"the configuration of node {config.node.id} is correct\n")
            return
        begin_log(config.log)
        uvloop.run(
            _explain(config, arguments.bootstrap)
            if arguments.explain_start
            else _serve(config, source, arguments.bootstrap)
        )
    except NeumannError as error:
        _end(error)
    except OSError as error:
        _end(StorageFailed(f"{error.filename or 'this machine'}: {error.strerror or error}"))
    finally:
        _drop_unwritten()


def _end(error: NeumannError) -> NoReturn:
    _say(sys.stderr, f"neumann: {output.one_line(error)}\n")
    sys.exit(error.exit_code)


def _say(stream: TextIO | None, text: str) -> None:
    """Write a message. A full disk under the log, or a reader that has gone, must not end a node. `stream` is
    None if it was closed before the start."""
    if stream is not None:
        with contextlib.suppress(OSError):
            stream.write(text)
            stream.flush()


def _drop_unwritten() -> None:
    """Python tries again to write at the exit, and would end with its own exit code if that fails too."""
    for stream in filter(None, (sys.stdout, sys.stderr)):
        try:
            stream.flush()
        except OSError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


class _Parser(argparse.ArgumentParser):
    """Makes usage errors BadInput: one line and exit code 2."""

    def error(self, message: str) -> NoReturn:
        raise BadInput(message, remedy="neumann --help lists the flags")


def parser() -> argparse.ArgumentParser:
    """The flags of `neumann`."""
    parser = _Parser(prog="neumann", description="Run one node of a neumann cluster.", allow_abbrev=False)
    parser.add_argument(
        "--config",
        metavar="FILE",
        help=f"configuration file; default: NEUMANN_CONFIG, or {settings.DEFAULT_PATH}",
    )
    parser.add_argument("--data-dir", metavar="DIR", help="directory of everything durable")
    parser.add_argument("--node-id", metavar="ID", help="this node's name in the cluster")
    parser.add_argument("--listen", metavar="H:P", help="address for clients and peers")
    parser.add_argument("--advertise", metavar="H:P", help="address that peers dial, if it is not --listen")
    parser.add_argument("--admin-listen", metavar="H:P", help="address for HTTP")
    parser.add_argument(
        "--peer", metavar="ID=H:P", action="append", help="a node of the cluster; once for each node"
    )
    parser.add_argument(
        "--bootstrap", action="store_true", help="form a cluster if every peer agrees; otherwise no effect"
    )
    parser.add_argument("--explain-start", action="store_true", help="print what a start would do, then exit")
    parser.add_argument("--check-config", action="store_true", help="check the configuration, then exit")
    parser.add_argument("--version", action="version", version=f"neumann {__version__}")
    return parser


class _Settings:
    """The configuration as the command line names it; server/reload.py reads it again."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        self._path = arguments.config
        self._overrides = {
            "node.data_dir": arguments.data_dir and settings.absolute(arguments.data_dir),
            "node.id": arguments.node_id,
            "node.listen": arguments.listen,
            "node.advertise": arguments.advertise,
            "node.admin_listen": arguments.admin_listen,
            "node.peers": arguments.peer,
        }

    def read(self) -> Config:
        """The configuration that a start would have now."""
        return daemon.with_open_files(settings.read_config(self._path, self._overrides))

    def begin_log(self, config: Config) -> None:
        """Apply the section [log]."""
        begin_log(config.log)


async def _serve(config: Config, source: _Settings, bootstrap: bool) -> None:
    """Run until a signal, or until the node fails. SIGHUP reads the configuration from `source` again."""
    stop, reload_wanted = asyncio.Event(), asyncio.Event()
    daemon.on_stop_signals(stop.set)
    daemon.on_reload_signal(reload_wanted.set)
    with extras.needed("neumann", "server"):
        importlib.import_module("neumann.server.admin")
    for line in security.careless(config):
        log.warning("%s", line)
    async with running(config, bootstrap=bootstrap, settings=source) as server:
        daemon.on_reload_signal(server.reload.on_sighup)
        if reload_wanted.is_set():
            server.reload.on_sighup()
        daemon.tune_collector()
        own = config.node
        _say(
            sys.stdout,
            f"neumann {__version__} node {own.id} ready: rpc {own.listen}, admin {own.admin_listen}, "
            f"data {own.data_dir}\n",
        )
        _tell_systemd()
        await server.until(stop)


def _tell_systemd() -> None:
    """End the start of a unit with Type=notify. A start that was refused ends before, and so fails."""
    place = os.environ.pop("NOTIFY_SOCKET", "")  # pop: it is not for archive_command
    if place:
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify:
            notify.sendto(b"READY=1", place.replace("@", "\0", 1) if place[0] == "@" else place)


async def _explain(config: Config, bootstrap: bool) -> None:
    """Print what is in the data directory, what the peers answer, and what a start would do. Start
    nothing."""
    env, paths = real_env(tls_of(config.security)), Paths(config.node.data_dir)
    formation = Formation(env, config, paths, 0)
    on_disk = startup.look(env.disk, paths, config.node.id, config.node.advertise)
    answers = await formation.ask()
    peers = formation.peers
    decision = startup.decide(
        on_disk, config.node.id, peers, answers, bootstrap=bootstrap, repo=config.backup.repo
    )
    formation.close()
    await env.net.close()
    lines = [f"here: {_disk_text(on_disk)}"]
    for peer in sorted(peers):
        lines.append(f"{peer}: {_answer_text(answers[peer]) if peer in answers else 'does not answer'}")
    lines.append(f"start: {decision.action} ({decision.reason})")
    if decision.remedy:
        lines.append(f"remedy: {decision.remedy}")
    sys.stdout.write("\n".join(lines) + "\n")


def _disk_text(on_disk: startup.DiskState) -> str:
    parts = [
        "a restore that was interrupted" if on_disk.journal else "",
        f"what is not ours ({', '.join(on_disk.foreign)})" if on_disk.foreign else "",
        "a vote" if on_disk.vote else "",
        f"data of timeline {on_disk.data.timeline} up to {on_disk.data.index}, no vote"
        if on_disk.data
        else "",
    ]
    return ", ".join(part for part in parts if part) or "nothing"


def _answer_text(answer: startup.Answer) -> str:
    timeline = f" on timeline {answer.history.timeline}" if answer.history else ""
    leader = f", leader {answer.leader}" if answer.leader else ", no leader"
    return f"{'has a vote' if answer.vote else 'no vote'}{timeline}{leader}"


# --- the log -------------------------------------------------------------------------------------


class _Text(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        line = f"{_time(record)} {record.levelname:<7} {record.name}: {output.one_line(record.getMessage())}"
        if not record.exc_info:
            return line
        return f"{line}\n{output.printable(self.formatException(record.exc_info))}"


class _Json(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        line = {
            "time": _time(record),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            line["traceback"] = self.formatException(record.exc_info)
        return json.dumps(line)


def begin_log(config: LogConfig) -> None:
    """Send the messages of this process to standard error, from `config.level` up."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_Json() if config.format == "json" else _Text())
    logging.basicConfig(handlers=[handler], level=config.level.upper(), force=True)


def _time(record: logging.LogRecord) -> str:
    return time_text(int(record.created * 1_000_000_000), 3)
