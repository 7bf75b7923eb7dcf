"""`python -m tests.released v2`: write the files of a release with the code of this checkout.

A release whose stored formats are those of an earlier one needs `--surface-only`.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from tests.released import data, surface
from tests.support.cluster import Cluster
from tests.support.environment import isolate

HERE = Path(__file__).parent


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.released")
    parser.add_argument("name", help="of the release, such as v2")
    parser.add_argument("--surface-only", action="store_true", help="its stored formats are not new")
    options = parser.parse_args()

    with tempfile.TemporaryDirectory() as directory, Cluster(Path(directory), ids=("n1",)) as cluster:
        cluster.start("--bootstrap")
        (HERE / f"{options.name}-surface.json").write_text(surface.encode(surface.facts(cluster["n1"])))
    if not options.surface_only:
        data.write(HERE / f"{options.name}.tar.gz")


if __name__ == "__main__":
    isolate()
    main()
