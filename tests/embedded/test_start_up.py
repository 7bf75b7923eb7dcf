"""The node process of a shared store starts whatever else happens in its interpreter."""

import pytest

import neumann.sync

pytestmark = pytest.mark.integration

# As sitecustomize.py, this prints like a monitoring agent, and collects garbage when the directory is opened.
AGENT = """
import gc, sys
print("agent started", flush=True)
sys.addaudithook(lambda event, given: event == "open" and given[0] == {data!r} and gc.collect())
"""


def test_output_and_garbage_collections_do_not_disturb_the_node_process(tmp_path, monkeypatch):
    """Bug: a collection before the first application had attached closed the control socket."""
    (tmp_path / "sitecustomize.py").write_text(AGENT.format(data=str(tmp_path / "data")))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))

    with neumann.sync.open(tmp_path / "data", shared=True) as db:
        index = db.put("t", "k", 1)
        assert db.snapshot()["index"] > index
