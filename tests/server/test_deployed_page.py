"""The web console as a site deploys it: behind TLS and a reverse proxy, and with a repository on S3.

In the JavaScript snippets, a bare name such as `rows` or `verdict` is the element with that id.
"""

import os

import pytest

import neumann
from tests.server.browser import ENTER
from tests.support import bucket, programs
from tests.support.cluster import BIN, Cluster, must
from tests.support.nginx import nginx
from tests.support.ports import free_ports

pytestmark = [pytest.mark.integration, pytest.mark.release("procedures")]


def test_behind_tls_and_a_reverse_proxy(browser, tmp_path):
    programs.require("nginx")
    [port] = free_ports(1)
    with Cluster(tmp_path, ["n1"], is_closed=True) as cluster:
        [member] = cluster.members
        cluster.start("--bootstrap")
        member.must_request("PUT", "/kv/orders/1", "first")
        own = member.credentials.install("proxy", "127.0.0.1", tmp_path)
        proxy = f"""server {{
            listen 127.0.0.1:{port} ssl;
            ssl_certificate {own["tls_cert_file"]};
            ssl_certificate_key {own["tls_key_file"]};
            location / {{
                proxy_pass {member.admin_url};
                proxy_set_header Host $http_host;
                proxy_ssl_protocols TLSv1.2 TLSv1.3;
            }}
        }}"""

        with nginx(tmp_path, proxy):
            # Sign in, act, and read a row.
            browser.open(f"https://127.0.0.1:{port}/")
            browser.wait("!login.hidden")
            browser.press(member.credentials.token + ENTER)
            browser.wait("verdict.innerText == 'SAFE' && writes.innerText != '-'")
            browser.click("#snapshot")
            browser.wait("done.innerText.startsWith('snapshot ')")
            browser.click("a[href='#data']")
            browser.wait("rows.innerText.includes('first')")

            # The proxy answers for a node that is down, which is no refusal by the node.
            member.stop()
            browser.wait("verdict.innerText == 'NO RESPONSE'")
            browser.click("#filter button")
            browser.wait("document.getElementById('rows-error').innerText")

            cluster.start()
            browser.wait("!grid.matches('.outdated') && !document.getElementById('rows-error').innerText")
            assert "first" in browser.run("return rows.innerText")


@pytest.fixture
def location(tmp_path, monkeypatch):
    """A new repository on a local S3 server, which the environment names."""
    (tmp_path / "bucket").mkdir()
    with bucket.serving(tmp_path / "bucket") as server:
        for name, value in server.environ.items():
            monkeypatch.setenv(name, value)
        url = f"{bucket.LOCATION}/shop"
        neumann.Repository(url).create()
        yield url


def test_through_tls_with_a_repository_on_s3(browser, location, tmp_path):
    with Cluster(tmp_path, ["n1"], {"backup": {"protect": location}}, is_closed=True) as cluster:
        [member] = cluster.members
        cluster.start("--bootstrap")
        member.must_request("PUT", "/kv/orders/1", "good")
        member.must_admin("backup", "--name", "nightly")
        member.must_request("PUT", "/kv/orders/1", "bad")
        member.must_request("POST", "/admin/archive/flush")

        # Changes reads the log from the bucket.
        browser.open(f"{member.admin_url}/#changes?table=orders")
        browser.wait("location.protocol == 'https:' && !login.hidden")
        browser.press(member.credentials.token + ENTER)
        browser.wait("groups.innerText.includes('updated')")

        # The command of a backup restores it.
        browser.click("a[href='#overview']")
        browser.wait("reach.innerText.includes('Restorable') && backups.innerText.includes('nightly')")
        browser.click("#backups button")
        browser.click("#how .copy")
        browser.wait("how.querySelector('.copy').innerText == 'Copied'")
        command = browser.clipboard()
        member.stop()
        must(["bash", "-c", f"'{BIN}'/{command}"], dict(os.environ))
        cluster.start()
        assert member.must_request("GET", "/kv/orders/1") == "good"

        # A bucket is listed rarely, but the new timeline shows without a reload.
        browser.wait("picture.querySelectorAll('.label').length == 2")

        # The table has a new backup by the time that it is called complete.
        browser.wait("verdict.innerText == 'SAFE'")
        browser.type("#backup-now", ENTER)
        backup_id = browser.wait("/^backup (.+) is complete/.exec(done.innerText)?.[1]")
        assert backup_id in browser.run("return backups.innerText")
