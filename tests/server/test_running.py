"""An unexpected error in the node's own code ends the node, because its state may then be wrong.

`watch_callbacks` installs the event loop's exception handler, as the server program does. The future
`node.failed` gets the error that ended the node.
"""

import asyncio
from pathlib import Path

import pytest

from neumann.errors import NeumannError, StorageFailed
from neumann.format.message import Envelope, VoteRequest, encode
from neumann.server.running import running, watch_callbacks
from tests.support.nodes import config_of, one_node, put
from tests.support.polling import until

pytestmark = pytest.mark.integration


async def test_an_unhandled_error_ends_the_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Bug: the event loop only logged the error, and the node went on with a state that might be wrong."""
    async with one_node(config_of(tmp_path)) as node:
        watch_callbacks(node)
        assert node.replica is not None

        def raises(**_: object) -> None:
            raise AssertionError("what never happens")

        monkeypatch.setattr(node.replica.duties, "check", raises)

        await until(node.failed.done, "the node has ended")
        assert "what never happens" in str(node.failed.result())
        with pytest.raises(NeumannError):
            await node.write(put("a"))
        asyncio.get_running_loop().set_exception_handler(None)


async def test_errors_in_other_callbacks_do_not_end_the_node(tmp_path: Path) -> None:
    async with one_node(config_of(tmp_path)) as node:
        watch_callbacks(node)

        asyncio.get_running_loop().call_soon(int, "no number")  # raises ValueError outside the node's code
        await node.write(put("a"))

        assert not node.failed.done()
        asyncio.get_running_loop().set_exception_handler(None)


async def test_an_error_from_a_peers_message_ends_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bug: the network layer only closed the connection, and the core went on after half of a step."""
    async with one_node(config_of(tmp_path)) as node:
        replica = node.replica
        assert replica is not None
        identity = replica.identity

        def raises(*_: object) -> None:
            raise AssertionError("what never happens")

        monkeypatch.setattr(replica.raft, "step", raises)

        request = VoteRequest(1, 0, 0, True, False)
        payload = encode(Envelope(identity.cluster_id, identity.timeline, "n2", b"s" * 16, request))
        with pytest.raises(AssertionError):
            node.replica.peers.on_message(payload, lambda _: None)

        assert "what never happens" in str(node.failed.result())


async def test_a_server_reports_a_failure_during_its_last_upload(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bug: if the disk failed then, the server logged a clean stop and exited with 0, without that upload."""
    with pytest.raises(StorageFailed):
        async with running(config_of(tmp_path), bootstrap=True, is_embedded=False) as server:

            async def fail() -> None:
                server.node.fail(StorageFailed("the disk has failed"))

            await server.node.barrier()
            # The stop begins with this call. tests/campaigns/sweeps fails each disk call of a stop instead.
            monkeypatch.setattr(server.node.replica.archiving, "flush", fail)
    asyncio.get_running_loop().set_exception_handler(None)
