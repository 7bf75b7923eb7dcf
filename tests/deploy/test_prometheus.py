"""The alert rules, the dashboard's queries and the drill's metrics in deploy/, on real nodes.

The drill is the periodic script that restores from the repository as a test, and leaves its result in a file
for node_exporter. `evaluate` lets promtool run queries as if a `scrape` of the nodes had lasted for the
minutes of a `Phase`. `scripts/campaign outage` evaluates the rules in each incident of the runbook.
"""

import json
import os
import re
import urllib.request
from contextlib import ExitStack
from urllib.parse import urlencode

import pytest
import yaml

import neumann.sync
from neumann.errors import NotFound
from tests.deploy import DEPLOY
from tests.support.cluster import BIN, ONE_LEADER, Cluster, run
from tests.support.credentials import Credentials
from tests.support.polling import wait_until
from tests.support.ports import free_ports
from tests.support.process import Process
from tests.support.programs import require
from tests.support.prometheus import RULES, Phase, evaluate, in_cluster, program, scrape
from tests.support.repositories import created

pytestmark = pytest.mark.integration

PANELS = json.loads((DEPLOY / "grafana/neumann.json").read_text())["panels"]
ONLY_AFTER_A_FAULT = re.compile("neumann_(archive_failures|corruption|rejected_peers)_total")
VERDICT_DEGRADED = 0
VERDICT_DOWN = -1


def run_drill(repo, metrics, launcher=()):
    """Run deploy/periodic/drill on this repository, with `metrics` as the directory of node_exporter."""
    script = (DEPLOY / "periodic/drill").read_text()
    script = script.replace("/backups/neumann", str(repo)).replace("/var/lib/node_exporter", str(metrics))
    return run([*launcher, "bash", "-c", script], {"PATH": f"{BIN}:{os.environ['PATH']}"})


def wait_for_backup(cluster):
    cluster.wait_voters(3)
    cluster.wait_for(
        lambda status: status["verdict"] == "SAFE" and status["protection"]["last_verification"],
        "a verified backup",
        timeout_s=120,
    )


READ_ONLY = 0o555
WRITABLE = 0o755


@pytest.mark.parametrize("mode", [None, READ_ONLY, WRITABLE], ids=["missing", "read-only", "writable"])
def test_the_drill_reports_its_failure_where_it_can(tmp_path, mode):
    metrics = tmp_path / "metrics"
    if mode:
        metrics.mkdir(mode)
    # Root could write to a read-only directory, so it gives up that capability.
    as_a_user = ["setpriv", "--bounding-set=-dac_override"] if os.geteuid() == 0 else []

    ended = run_drill(tmp_path / "unmounted", metrics, as_a_user)

    assert ended.code == NotFound.exit_code, ended.err
    warns_about_directory = str(metrics) in ended.err
    assert warns_about_directory == (mode == READ_ONLY)
    if mode == WRITABLE:
        assert "neumann_drill_success 0" in (metrics / "neumann.prom").read_text()


def queries_of_panels(*titles):
    """Return, by title, the first query of the first panel that has the title."""
    queries = {}
    for panel in PANELS:
        if panel["title"] in titles:
            queries.setdefault(panel["title"], panel["targets"][0]["expr"])
    return queries


@pytest.mark.release("procedures")
def test_the_dashboard_and_the_status_after_the_leader_has_died(tmp_path):
    """The dashboard and `status` describe the remaining nodes correctly.

    Bugs: the dead node seemed to lack the whole log, a live one silent, and an uploaded write at risk.
    """
    require(program("promtool"))
    queries = queries_of_panels(
        "Verdict", "Not archived", "Newest backup", "Behind the leader", "Peers heard"
    )
    sections = {"backup": {"protect": str(created(tmp_path / "repo"))}, "raft": {"election_timeout_ms": 1000}}

    with Cluster(tmp_path, sections=sections) as cluster:
        cluster.start("--bootstrap")
        wait_for_backup(cluster)

        # Kill the leader, and let the next one hand over to the third node.
        dead = cluster.leader()
        dead.kill()
        former = cluster.leader()  # It keeps the time when it last heard its successor.
        [successor] = [member for member in cluster.running() if member is not former]
        wait_until(lambda: former.admin("leader-transfer", "--to", successor.id).code == 0)
        successor.must_admin("put", "t", "k", "1")

        def dashboard_is_correct():
            shown = evaluate(queries, [Phase(minutes=10, scrape=scrape(cluster.members))])
            print(shown)  # for the report of a failure
            values = {title: [sample.value for sample in samples] for title, samples in shown.items()}
            silent_peers = {sample.labels["peer"] for sample in shown["Peers heard"] if sample.value > 60}
            return (
                values["Verdict"] == [VERDICT_DEGRADED]
                and values["Not archived"] == [0]
                and values["Behind the leader"] == [0]
                and values["Newest backup"]
                and silent_peers <= {dead.id}
            )

        wait_until(dashboard_is_correct)
        wait_until(lambda: re.search(f"{dead.id} .* lag unknown", cluster.leader().admin("status").out))

        # Of two clusters, the dashboard shows the worse verdict.
        two_clusters = in_cluster("a", scrape(cluster.members)) | in_cluster("b", scrape([dead]))
        verdicts = evaluate(queries, [Phase(minutes=1, scrape=two_clusters)])["Verdict"]
        assert [sample.value for sample in verdicts] == [VERDICT_DOWN]


class Prometheus:
    """A real Prometheus and a node_exporter, configured as scrape.yml and its comments say.

    They run until `stack` is closed.
    """

    def __init__(self, stack, cluster, metrics):
        root = cluster.root
        self._address, exporter = (f"127.0.0.1:{port}" for port in free_ports(2))

        # Take the job of scrape.yml, with the TLS settings that it has as comments.
        text = (DEPLOY / "prometheus/scrape.yml").read_text().replace("/etc/prometheus", str(root))
        [job] = yaml.safe_load(text)["scrape_configs"]
        job |= yaml.safe_load("\n".join(re.findall("(?m)^#   ((?:scheme|tls_config): .*)", text)))
        job["static_configs"][0]["targets"] = [
            f"{member.host}:{member.admin_port}" for member in cluster.members
        ]

        config = {
            "global": {"scrape_interval": "5s", "evaluation_interval": "5s"},
            "rule_files": [str(RULES)],
            "scrape_configs": [job, {"job_name": "node", "static_configs": [{"targets": [exporter]}]}],
        }
        (root / "prometheus.yml").write_text(yaml.safe_dump(config))

        # Start both programs, and wait for the last, which is Prometheus.
        flags_of = {
            "prometheus-node-exporter": [
                f"--web.listen-address={exporter}",
                "--collector.disable-defaults",
                "--collector.textfile",
                f"--collector.textfile.directory={metrics}",
            ],
            "prometheus": [
                f"--web.listen-address={self._address}",
                f"--config.file={root}/prometheus.yml",
                f"--storage.tsdb.path={root}/tsdb",
            ],
        }
        for name, flags in flags_of.items():
            process = Process(name, [program(name), *flags], root / f"{name}.log")
            stack.callback(process.kill)
        process.wait_until(lambda: "ready to receive" in process.log.read_text(), 60, "ready")

    def get(self, path, **parameters):
        url = f"http://{self._address}/api/v1/{path}?{urlencode(parameters)}"
        with urllib.request.urlopen(url, timeout=60) as response:
            return json.load(response)["data"]

    def query(self, expr):
        return self.get("query", query=expr.replace("$__rate_interval", "1m"))["result"]

    def wait_for(self, expr):
        """Wait until the expression has a result."""
        wait_until(lambda: self.query(expr), expr, 180, every_s=1)


@pytest.mark.release("procedures")
@pytest.mark.timeout(900)
def test_a_real_prometheus_watches_a_secure_cluster(tmp_path):
    require(program("prometheus"), program("prometheus-node-exporter"))
    repo, offsite, metrics = tmp_path / "repo", tmp_path / "offsite", tmp_path / "metrics"
    offsite.mkdir()
    metrics.mkdir()

    # Give Prometheus the token and the certificate authority that scrape.yml names.
    credentials = Credentials(tmp_path)
    (tmp_path / "neumann.token").write_text(credentials.create_token("prometheus", "metrics"))
    (tmp_path / "neumann-ca.pem").symlink_to(credentials.ca_file)

    sections = {**ONE_LEADER, "backup": {"protect": str(created(repo)), "copy_every": "7d"}}
    with Cluster(tmp_path, sections=sections, is_closed=True) as cluster, ExitStack() as stack:
        # Do everything for which the dashboard has a metric, apart from faults.
        cluster.start("--bootstrap")
        wait_for_backup(cluster)
        with neumann.sync.connect(cluster.contact, **cluster.access) as db:
            db.queue("mail").put(1)
        for command in (["backup"], ["backup-copy", offsite], ["stats"], ["verify-checksums"]):
            cluster["n1"].must_admin(*command)
        assert run_drill(repo, metrics).code == 0

        # Every query that needs no fault gets data, and no alert is pending.
        prometheus = Prometheus(stack, cluster, metrics)
        prometheus.wait_for("sum(up) == 4 and sum(neumann_drill_success) == 1")
        for expr in (target["expr"] for panel in PANELS for target in panel.get("targets", ())):
            if not prometheus.query(expr) and not ONLY_AFTER_A_FAULT.search(expr):
                prometheus.wait_for(expr)
        # These two wait for hours: for the first scrub, and for a trend of this machine's disk.
        nothing_is_pending = 'absent(ALERTS{alertname!~"NeumannScrubOld|NeumannDiskFills"})'
        prometheus.wait_for(nothing_is_pending)

        # Without a quorum and with a failing drill, the alerts appear, and their templates expand.
        cluster["n2"].kill()
        cluster["n3"].kill()
        assert run_drill(tmp_path / "unmounted", metrics).code != 0
        prometheus.wait_for('ALERTS{alertname="NeumannDrillFails"}')
        prometheus.wait_for('ALERTS{alertname="NeumannNoLeader",alertstate="firing"}')
        [group] = prometheus.get("rules")["groups"]
        assert {rule["health"] for rule in group["rules"]} == {"ok"}
        assert not re.search("<no value>|error expanding", str(group))

        # They end when the faults do.
        cluster.start()
        assert run_drill(repo, metrics).code == 0
        prometheus.wait_for(nothing_is_pending)
