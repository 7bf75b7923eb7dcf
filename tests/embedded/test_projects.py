"""The store in a real Jupyter kernel, under Streamlit, with pandas, and in a PyInstaller bundle.

`scripts/setup projects` installs them. Only child processes import them, because the gate collects this file.
"""

import os
import re
import sys

import pytest

import neumann
from tests.embedded.driving import run_program
from tests.support import remotes
from tests.support.cluster import must
from tests.support.pages import DOCS, blocks
from tests.support.releases import ROOT

pytestmark = pytest.mark.release("procedures")

# The two programs of that section of the guide.
CELL, STREAMLIT_APP = (
    block.text
    for block in blocks(DOCS / "guides/applications.md")
    if block.section == "Notebooks and Streamlit"
)
# Runs each of its arguments as a cell, in one kernel.
RUN_CELLS = """
import sys
from jupyter_client import KernelManager

kernel = KernelManager(transport="ipc", ip="kernel")
kernel.start_kernel()
client = kernel.client()
try:
    client.start_channels()
    client.wait_for_ready(100)
    for cell in sys.argv[1:]:
        reply = client.execute_interactive(cell, timeout=100)["content"]
        assert reply["status"] == "ok", reply
finally:
    client.stop_channels()
    kernel.shutdown_kernel()
"""
# Runs shop/app.py twice, and prints the text that it shows.
RUN_STREAMLIT = """
import os, sys
from streamlit.testing.v1 import AppTest

sys.path.insert(0, os.path.abspath("shop"))  # as `streamlit run` does
app = AppTest.from_file(os.path.abspath("shop/app.py"), default_timeout=100)
for _ in range(2):
    assert not app.run().exception, app.exception
    print(app.text[0].value)
"""
# Backs up one row to each location in its arguments, and prints how many rows a restore has.
BUNDLED_PROGRAM = """
import sys
import neumann.sync

with neumann.sync.open("data") as db:
    db.put("t", "k", 1)
    for number, location in enumerate(sys.argv[1:]):
        neumann.Repository(location).create()
        db.backup(location)
        print(neumann.Repository(location).restore(f"copy-{number}", until="latest").rows)
"""


def run_in(home, code, *arguments):
    """Run the code with another home, so that the user's own kernels and settings have no effect."""
    return run_program(code, *arguments, cwd=home, env={**os.environ, "HOME": str(home)})


def test_the_cell_runs_again_with_other_arguments_and_close_releases_the_directory(tmp_path):
    unprotected = CELL.replace(', protect="backups"', "")
    assert unprotected != CELL
    count = 'print(db.update("counters", "runs", lambda count: (count or 0) + 1))'
    restore = 'db.close(); report = neumann.Repository("backups").restore("data", until="latest")'
    cells = unprotected, count, CELL, count, CELL, count, restore, CELL, count, "db.close()"

    done = run_in(tmp_path, RUN_CELLS, *cells)

    assert done.stdout.split() == ["1", "2", "3", "4"]
    assert "wait_protected" not in done.stderr  # No warning about a dropped handle.


def test_a_notebook_shows_the_warning_about_a_dropped_handle(tmp_path):
    cell = 'import neumann.sync; db = neumann.sync.open("data", protect="backups"); db.put("t", "k", 1)'
    assert run_in(tmp_path, RUN_CELLS, cell, cell, "db.close()").stderr.count("wait_protected") == 1


def test_the_streamlit_application_runs_beside_its_own_modules_and_restarts_with_other_arguments(tmp_path):
    shop = tmp_path / "shop"
    shop.mkdir()
    # These modules of the project have names from the standard library.
    for name in ("types", "email", "secrets"):
        (shop / f"{name}.py").write_text("Money = int")
    unprotected = STREAMLIT_APP.replace(', protect="backups"', "")
    assert unprotected != STREAMLIT_APP

    for app, counts in ((unprotected, ["1", "2"]), (STREAMLIT_APP, ["3", "4"])):
        # A snapshot of this much needs a helper process.
        flush = "written = store().put('t', 'large', bytes(100_000))\nsnapshot = store().snapshot()"
        (shop / "app.py").write_text(f"{app}\n{flush}")
        assert run_in(tmp_path, RUN_STREAMLIT).stdout.split() == counts

    with neumann.Repository(tmp_path / "backups").open_at("latest") as past:
        assert past.get("counters", "runs").value == 4


def test_the_results_of_pandas(tmp_path):
    """A NumPy float64 is accepted. Other NumPy scalars are refused, with the advice to call `.item()`."""
    code = """
import dataclasses, pandas, pytest, neumann.sync
Score = dataclasses.make_dataclass("Score", [("mean", float), ("total", int)])
points = pandas.Series([2, 3])
with neumann.sync.open("data") as db:
    scores = db.table("scores", Score)
    scores.put("k", Score(points.mean(), points.sum().item()))
    assert [row.value for row in scores.find({"mean": points.mean()})] == [Score(2.5, 5)]
    for scalar in (points.sum(), points.any(), points.astype("float32").max()):
        with pytest.raises(neumann.errors.ModelMismatch, match=r"\\.item\\(\\)"):
            scores.put("k", Score(1.0, scalar))
        with pytest.raises(neumann.errors.BadInput, match=r"\\.item\\(\\)"):
            db.put("plain", "k", {"total": scalar})
        with pytest.raises(neumann.errors.BadInput, match=r"\\.item\\(\\)"):
            db.query("SELECT ?", [scalar])
"""
    run_in(tmp_path, code)


def test_the_recipe_for_pandas_keeps_every_value_of_a_frame_of_several_batches(tmp_path):
    (recipe,) = (
        block.text for block in blocks(DOCS / "guides/import-and-export.md") if block.section == "pandas"
    )
    run_in(tmp_path, f"{recipe}\nassert areas.set_index('key').area['berlin'] == 891.1")

    # Run it again on more rows than one batch may have, with a gap in each kind of column.
    larger = """
frame = pandas.DataFrame({"n": range(12_000)}, index=[f"k{n:05}" for n in range(12_000)])
frame["third"] = (frame.n / 3).where(frame.n != 1)
frame["name"] = frame.n.astype(str).where(frame.n != 2)
frame["even"] = frame.n % 2 == 0
"""
    replaced, count = re.subn(r"(?m)^frame = .*$", larger, recipe.replace('"data"', '"larger"'))
    replaced = replaced.replace("SELECT key, area", "SELECT key, third")
    assert count == 1
    run_in(tmp_path, f"{replaced}\npandas.testing.assert_frame_equal(copy, frame)")


@pytest.mark.timeout(1200)
def test_a_bundle_backs_up_to_s3_and_over_ssh(tmp_path, program_dir):
    here = ["env", "-C", tmp_path, f"HOME={tmp_path}"]
    (tmp_path / "app.py").write_text(BUNDLED_PROGRAM)
    (tmp_path / "remote").mkdir()
    # PyInstaller does not find an editable installation without its path.
    build = [sys.executable, "-m", "PyInstaller", "--paths", ROOT, "--distpath", program_dir, "app.py"]
    must([*here, *build], timeout_s=1000)
    # Only ssh needs this library. It stands for one that ssh cannot use, such as another OpenSSL.
    (program_dir / "app/_internal/libgssapi_krb5.so.2").write_text("incompatible")

    with remotes.store() as s3, remotes.ssh_host(tmp_path) as ssh:
        locations = f"s3://{remotes.BUCKET}/backups", f"{remotes.ALIAS}:{tmp_path}/remote"
        rows = must([*here, program_dir / "app/app", *locations], {**s3.environ, **ssh.environ})
    assert rows.split() == ["1", "1"]
