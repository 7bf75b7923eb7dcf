"""Every command and program in docs/ is executed by some test.

If this fails, a page has gained or lost blocks of some language. Write a test that runs them, and list it
here. test_pycon.py finds the `pycon` blocks and their `python setup` by itself.
"""

import pytest

from tests.support.pages import DOCS, blocks

pytestmark = pytest.mark.integration

# Each page's executable languages, and the test that runs those blocks.
EXECUTED = {
    "guides/applications.md": {"console", "python"},  # tests/embedded/test_applications_page.py
    "guides/backup-and-restore.md": {"console", "python", "toml"},  # test_backup_{page,guide}.py
    "guides/second-site.md": {"console"},  # test_backup_page.py
    "guides/embedding.md": {"console", "python"},  # tests/embedded/test_embedding_page.py
    "guides/embedded-cluster.md": {"python"},  # tests/embedded/test_{embedding_page,cluster_life}.py
    "guides/monitoring.md": {"console"},  # test_operations_pages.py
    "guides/security.md": {"console"},  # test_operations_pages.py
    "guides/sizing.md": {"console"},  # test_operations_pages.py
    "guides/without-a-volume.md": {"console", "python", "sh"},  # tests/embedded/test_applications_page.py
    "reference/edge-cases/embedding.md": {"python"},  # tests/embedded/test_applications_page.py
    "guides/apscheduler.md": {"console", "python"},  # tests/contrib/test_frameworks.py
    "guides/http.md": {"console", "haproxy", "js", "nginx"},  # test_http_page.py, test_balancers.py
    "guides/import-and-export.md": {"console", "python"},  # test_import_page.py, embedded/test_projects.py
    "guides/standard-tools.md": {"bash", "console", "toml"},  # test_standard_tools_page.py
    "guides/repositories.md": {"console", "sh"},  # test_repositories_page.py
    "guides/encryption.md": {"console", "python", "toml"},  # test_repositories_page.py
    "guides/ransomware.md": {"console", "sh"},  # test_repositories_page.py
    "guides/undo.md": {"console", "python"},  # test_undo_page.py
    "runbook.md": {"console", "python", "toml"},  # test_runbook_page.py, test_full_disk.py
    "guides/old-disk-images.md": {"console"},  # test_rollback.py
    "guides/embedded-runbook.md": {"python"},  # tests/embedded/test_incidents_page.py
    "internals/tour.md": {"python", "sh"},  # test_tour.py
    "internals/performance.md": {"sh"},  # tests/bench/test_page.py
    "guides/python.md": {"python"},  # test_python.py
    "guides/transactions.md": {"python"},  # test_python.py
    "guides/queues.md": {"console", "python"},  # test_python.py
    "guides/watches-and-locks.md": {"python"},  # test_python.py
    "guides/sql.md": {"console"},  # test_python.py
    "start.md": {"console", "python", "toml"},  # test_tutorial.py
    "guides/deploy.md": {"console", "toml"},  # test_{deploy,runbook}_page.py
    "guides/kubernetes.md": {"sh"},  # tests/campaigns/kubernetes
    "guides/upgrade.md": {"console"},  # test_runbook_page.py
}


EXECUTABLE_LANGUAGES = {"bash", "console", "haproxy", "js", "nginx", "python", "sh", "toml"}


def test_every_block_is_executed_by_a_test() -> None:
    for page in sorted(DOCS.rglob("*.md")):
        languages = {block.language for block in blocks(page)} & EXECUTABLE_LANGUAGES
        assert languages == EXECUTED.get(str(page.relative_to(DOCS)), set()), page
