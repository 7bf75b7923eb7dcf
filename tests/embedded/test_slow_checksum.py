"""Without the C extension of google-crc32c, as on Alpine, a store works and warns once."""

import sys

import pytest

from tests.support.cluster import run

pytestmark = pytest.mark.integration

PROGRAM = """
import neumann.sync

with neumann.sync.open("data", timeout_s=60, **{settings}) as db:
    db.put("t", "k", 1)
    db.snapshot()
    print(db.get("t", "k").value)
"""


@pytest.mark.parametrize("settings", [{}, {"protect": "backups"}])
def test_one_warning(tmp_path, settings):
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.modules['google_crc32c.cext'] = None")
    program = PROGRAM.format(settings=settings)

    ended = run(["env", "-C", tmp_path, f"PYTHONPATH={tmp_path}", sys.executable, "-c", program])

    assert ended.code == 0, ended.err
    assert ended.out == "1\n", ended.err
    warnings = [line for line in ended.err.splitlines() if "crc32c" in line]
    assert len(warnings) == 1, ended.err
