"""`scripts/bench --against` runs some benchmark modules on the last release, so they must import there."""

import pytest

from tests.support.releases import LAST, check_out, run_in

pytestmark = pytest.mark.integration

MODULES = (
    *("aging", "indexed_sql", "large_puts", "lock_loads", "random_puts"),
    *("select_star", "short_run", "sql_scans", "timed_calls", "uuid_index"),
)


@pytest.mark.release("benchmarks")
def test_they_import_nothing_that_the_release_lacks(tmp_path):
    run_in(check_out(tmp_path, LAST), f"from bench.harness import {', '.join(MODULES)}")
