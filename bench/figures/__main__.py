"""`python -m bench.figures`: fills the tables of the pages from the runs in this directory."""

import sys

from bench.figures.render import PAGES, filled, read_results
from bench.figures.tables import TABLES


def main() -> None:
    results = read_results()
    for page in PAGES:
        page.write_text(filled(page.read_text(), results))

    wanted = {row.benchmark for rows in TABLES.values() for row in rows}
    if missing := sorted(wanted - results.keys()):
        print(
            f"No run has these benchmarks, so their rows are left out: {', '.join(missing)}", file=sys.stderr
        )


if __name__ == "__main__":
    main()
