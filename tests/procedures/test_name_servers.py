"""Recovery commands and clients find a serving node although its real name servers have faults.

The fixture `site` runs programs as n2, in a cluster whose nodes have DNS names. n1 serves, and n3 is stopped.
A command that would replace n2's state must be refused if it can resolve n1, and must warn about each peer
that it cannot resolve. `Dns` describes the faults, and `Program` a command line (named_site.py).
"""

import pytest

from neumann.errors import InUse, RefusedByState
from tests.procedures.named_site import DROPS, NODES, PEERS, Dns, Program, named_site
from tests.support import awkward
from tests.support.name_server import DEAD, LIVE

pytestmark = pytest.mark.integration

COMMANDS = {
    "rejoin": Program(("neumann-admin", "rejoin")),
    "restore": Program(("neumann-admin", "restore", "latest", "--repo", "backups")),
    "new timeline": Program(("neumann-admin", "init-cluster", "--bootstrap", "--new-timeline")),
    "new cluster": Program(("neumann-admin", "init-cluster", "--bootstrap", "--allow-empty"), has_data=False),
}
REFUSALS = {"rejoin": RefusedByState, "restore": InUse, "new timeline": InUse, "new cluster": InUse}
"""The error with which each command fails if it finds n1."""
CLIENTS = {
    "sync": """
def read():
    with neumann.sync.connect(ADDRESSES, timeout_s=TIMEOUT_S) as db:
        return db.get("t", "k").value
""",
    "async": """
async def main():
    async with neumann.connect(ADDRESSES, timeout_s=TIMEOUT_S) as db:
        return (await db.get("t", "k")).value

def read():
    return asyncio.run(main())
""",
}
PROMPT = "[y/N]"


def condition(name, dns, unresolved=(), *, has_terminal=False, is_common=False):
    """Return a test case. `unresolved` lists the peers whose names cannot be resolved.

    Without `is_common`, the case runs only in the part `long` of the release tier.
    """
    part = "procedures" if is_common else "long"
    return pytest.param(dns, unresolved, has_terminal, id=name, marks=pytest.mark.release(part))


CONDITIONS = [
    condition(
        "lookups are slow, and the first address drops packets",
        Dns((DROPS, NODES), delay_s=2.1),
        is_common=True,
    ),
    condition(
        "the names are unknown, at a prompt", Dns(ips=()), ["n1", "n3"], has_terminal=True, is_common=True
    ),
    condition("the names are unknown", Dns(ips=()), ["n1", "n3"]),
    condition("the first name server is down", Dns(servers=(DEAD, LIVE))),
    condition("the first name server is down, at a prompt", Dns(servers=(DEAD, LIVE)), has_terminal=True),
    condition("the first address drops packets", Dns((DROPS, NODES))),
    condition("two lookups hang", Dns(hung=("n2", "n3")), ["n3"]),
    condition("all lookups hang", Dns(hung=tuple(PEERS)), ["n1", "n3"]),
]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A function that takes a `Dns` and programs by name, runs them all, and returns their results."""
    if not awkward.allows_namespaces():
        pytest.skip("this machine does not allow new namespaces")
    with named_site(tmp_path_factory.mktemp("site")) as run:
        yield run


def client(definition, timeout_s=60, before=""):
    """Return a program that prints the result of `read()`, which `definition` defines.

    After an error, it prints the error's code and lookups instead. n1 is the last node in its list of
    addresses.
    """
    script = f"""{before}
import asyncio, os, neumann.sync
ADDRESSES, TIMEOUT_S = {",".join(reversed(PEERS.values()))!r}, {timeout_s}
{definition}
try:
    print(read())
except neumann.NeumannError as error:
    print(error.code, *error.detail.get("lookups", ()))
"""
    return Program(("python", "-c", script), has_data=False)


@pytest.mark.parametrize(("dns", "unresolved", "has_terminal"), CONDITIONS)
def test_a_live_node_is_found_if_its_name_resolves(site, dns, unresolved, has_terminal):
    is_found = "n1" not in unresolved
    flags = () if has_terminal else ("--yes", "--quiet")
    programs = {
        name: command._replace(words=(*command.words, *flags), has_terminal=has_terminal)
        for name, command in COMMANDS.items()
    }
    failing_timeout_s = 10 if dns.hung else 0.5
    programs |= {name: client(text, 60 if is_found else failing_timeout_s) for name, text in CLIENTS.items()}
    programs["explain"] = Program(("neumann", "--explain-start"), has_data=False)

    results = site(dns, programs)

    # Each command is refused exactly if it finds n1, and warns about unresolved peers before its prompt.
    for name, command in COMMANDS.items():
        code, _, errors = results[name]
        assert code == (REFUSALS[name].exit_code if is_found else 0), (name, errors)
        before, prompt, after = errors.partition(PROMPT)
        assert bool(prompt) == (has_terminal and command.has_data), name
        warnings = [line for line in before.splitlines() if line.startswith("warning:")]
        named = [node_id for node_id, address in PEERS.items() for line in warnings if address in line]
        assert named == list(unresolved), (name, errors)
        assert "warning:" not in after, (name, errors)

    # Each client reads the row, or fails with an error that names the hung lookups.
    for name in CLIENTS:
        code, output, errors = results[name]
        assert (code, errors) == (0, ""), name
        outcome, *lookups = output.split()
        assert outcome == ("value" if is_found else "unavailable"), name
        if not is_found:
            assert {f"{node_id}.test" for node_id in dns.hung} <= set(lookups), name

    # An empty node would join the cluster exactly if it finds n1.
    assert ("start: join" in results["explain"].out) == is_found, results["explain"]


@pytest.mark.release("procedures")
def test_a_rejoin_without_a_configuration_warns_before_its_prompt(site):
    rejoin = COMMANDS["rejoin"]._replace(has_terminal=True, has_config=False)

    code, _, errors = site(Dns(ips=()), {"rejoin": rejoin})["rejoin"]

    before, after = errors.split(PROMPT)
    assert code == 0, errors
    assert PEERS["n1"] in before, errors
    assert PEERS["n3"] in before, errors
    assert "warning:" not in after, errors


@pytest.mark.release
def test_a_forked_child_does_not_wait_for_the_lookup_of_its_parent(site):
    definition = """
def read():
    db = neumann.connect(ADDRESSES.split(",")[-1], timeout_s=TIMEOUT_S)
    try:
        asyncio.run(db.ready(0.1))
    except neumann.errors.Unavailable:
        if child := os.fork():
            os._exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
        return asyncio.run(db.get("t", "k")).value
"""
    code, output, errors = site(Dns(delay_s=4), {"client": client(definition)})["client"]
    assert (code, output) == (0, "value\n"), errors


@pytest.mark.release
def test_lookups_under_gevent_leave_no_threads_or_descriptors(site):
    patch = """
import gevent.monkey
gevent.monkey.patch_all(thread=False, queue=False, subprocess=False, os=False, signal=False)
"""
    definition = """
def read():
    counts = []
    for _ in range(21):
        with neumann.sync.connect(ADDRESSES, timeout_s=TIMEOUT_S):
            counts.append(len(os.listdir("/proc/self/fd") + os.listdir("/proc/self/task")))
    return counts[-1] - counts[0]
"""
    result = site(Dns(), {"client": client(definition, before=patch)})["client"]

    growth_over_20_connections = int(result.out)
    assert growth_over_20_connections < 10
