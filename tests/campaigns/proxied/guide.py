"""The nginx configuration and the Node program of docs/guides/http.md, with this machine's addresses."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle

from tests.support.cluster import Cluster
from tests.support.nginx import nginx
from tests.support.pages import DOCS, blocks
from tests.support.ports import free_ports

PAGE = DOCS / "guides/http.md"
_PROXY = "127.0.0.1:8080"
_NODES = ("h1:9090", "h2:9090", "h3:9090")


def printed(section: str, language: str, replaced: dict[str, str]) -> str:
    """Return the only such block of the page, with other addresses."""
    [text] = [block.text for block in blocks(PAGE) if (block.section, block.language) == (section, language)]
    for old, new in replaced.items():
        assert old in text, f"{section} no longer has {old}"
        text = text.replace(old, new)
    return text


@contextmanager
def proxy(cluster: Cluster, locations: str = "") -> Iterator[str]:
    """Run nginx in front of the cluster, perhaps with further locations, and yield its address."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    nodes = cycle(f"{member.host}:{member.admin_port}" for member in cluster.members)
    replaced = {name: next(nodes) for name in _NODES}
    replaced |= {_PROXY: address, "location / ": f"{locations} location / "}
    with nginx(cluster.root, printed("Behind nginx", "nginx", replaced)):
        yield address


def program(address: str) -> str:
    return printed("A Node program", "js", {_PROXY: address})


def library(address: str) -> str:
    """Return the program as a module: its functions, without its last paragraph, which calls them."""
    functions, _, _ = program(address).rpartition("\n\n")
    return functions + "\nexport { write, increment, follow };\n"
