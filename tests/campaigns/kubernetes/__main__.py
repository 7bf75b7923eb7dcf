"""Follows docs/guides/kubernetes.md under load: python -m tests.campaigns.kubernetes DIRECTORY [--all]"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import threading
import time
import urllib.request
from datetime import UTC, datetime
from pathlib import Path

import neumann.sync
from tests.campaigns.kubernetes.emulator import Kubernetes
from tests.campaigns.soak import world
from tests.support.cluster import BIN
from tests.support.environment import isolate
from tests.support.pages import DOCS, blocks
from tests.support.remotes import BUCKET, Store

PODS = [f"neumann-{n}" for n in range(3)]
NEW_PEERS = "".join(f'  "neumann-{n}=neumann-{n}.neumann.neumann.svc:7878",\n' for n in (3, 4))
S3_PORT = 5000


class Operator:
    """`acknowledged` maps the key of each write that must exist to the times of its start and its end."""

    def __init__(self, root):
        self.work = shutil.copytree(DOCS.parent / "deploy/kubernetes", root / "work")
        self.cluster = Kubernetes(root, self.work)
        self.unread = [block for block in blocks(DOCS / "guides/kubernetes.md") if block.language == "sh"]
        self.acknowledged, self.token = {}, ""

    def start_s3(self):
        host = self.cluster.network.address(world.CLIENTS)
        self.s3_url = url = f"http://{host}:{S3_PORT}"
        command = ["setpriv", "--pdeathsig=KILL", BIN / "moto_server", "-H", host, "-p", str(S3_PORT)]
        self.s3 = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

        def create_bucket():
            request = urllib.request.Request(f"{url}/{BUCKET}", method="PUT")
            with contextlib.suppress(OSError):
                return urllib.request.urlopen(request).status == 200

        self.cluster.until(create_bucket, "the S3 server")
        environ = Store(S3_PORT).environ | {"AWS_ENDPOINT_URL": url}
        (self.work / "s3.env").write_text("".join(f"{name}={value}\n" for name, value in environ.items()))

    def follow(self, section, until=""):
        """Run the commands of a section of the guide."""
        chosen = [block for block in self.unread if block.section == section]
        self.unread = [block for block in self.unread if block not in chosen]
        assert chosen, section
        for line in "".join(block.text for block in chosen).splitlines():
            print(time.strftime("%T"), line, flush=True)
            if line.startswith("kubectl "):
                self.cluster.kubectl(*shlex.split(re.sub(r"UNTIL=\S+", f"UNTIL={until}", line))[1:])
                continue
            if line.startswith("./rollout"):
                self.cluster.run_script(line.split())
                continue
            environ = {"PATH": f"{BIN}:{os.environ['PATH']}"}
            output = subprocess.check_output(["sh", "-ec", line], cwd=self.work, env=environ, text=True)
            if "token-create" in line:
                self.token = re.search(r"^token\s+(\S+)", output, re.MULTILINE)[1]

    def edit(self, file, old, new):
        text = (self.work / file).read_text()
        assert text.count(old) == 1
        (self.work / file).write_text(text.replace(old, new))

    def status(self):
        command = ("neumann-admin", "cluster-status", "--wait", "200", "--format", "json")
        return json.loads(self.cluster.kubectl("exec", PODS[0], "--", *command))

    def connect(self):
        addresses = ",".join(f"{pod}.neumann.neumann.svc:7878" for pod in PODS)
        return neumann.sync.connect(addresses, token=self.token, ca_file=str(self.work / "secrets/ca.pem"))

    def write_forever(self):
        keys = map(str, itertools.count())
        while True:
            with contextlib.suppress(neumann.NeumannError), self.connect() as db:
                for key in keys:
                    started = time.time()
                    db.put("load", key, key)
                    self.acknowledged[key] = started, time.time()
                    time.sleep(0.05)
            time.sleep(0.2)

    def wait_for_writes(self):
        count = len(self.acknowledged) + 20
        self.cluster.until(lambda: len(self.acknowledged) >= count, "more writes")

    def check(self, timeline, voters=3, may_lose=(0, 0)):
        """Every write exists, except those that were in progress during `may_lose`. Returns the lost ones."""
        self.wait_for_writes()
        status, expected = self.status(), dict(self.acknowledged)
        assert status["timeline"].startswith(f"{timeline}-"), status
        assert [member["role"] in ("leader", "voter") for member in status["members"]] == [True] * voters
        with self.connect() as db:
            lost = expected.keys() - {row.key for row in db.scan("load")}
        for key in lost:
            started, ended = self.acknowledged.pop(key)
            assert may_lose[0] <= ended and started <= may_lose[1], f"write {key} is lost"
        print(f"{len(expected)} writes, {len(lost)} of them rolled back", flush=True)
        return lost


def upgrade_and_scale(operator):
    operator.edit("kustomization.yaml", "newTag: ", "newTag: next-")
    operator.follow("Upgrade")
    operator.edit("kustomization.yaml", "newTag: next-", "newTag: ")
    operator.follow("Roll back")
    operator.check(1)
    operator.edit("config.toml", '",\n]', f'",\n{NEW_PEERS}]')
    operator.follow("Scale up")
    operator.check(1, voters=5)
    operator.edit("config.toml", NEW_PEERS, "")
    operator.edit("kustomization.yaml", "count: 5", "count: 3")
    operator.follow("Scale down")
    operator.check(1)
    operator.follow("One volume is lost")
    operator.check(1)


def change_the_token(operator):
    tokens = operator.work / "secrets/tokens"
    tokens.unlink()
    output = subprocess.check_output(
        [BIN / "neumann-admin", "token-create", "new", "write", "--tokens-file", tokens], text=True
    )
    operator.follow("Change tokens, certificates or S3 keys")
    operator.token = output.split()[1]
    operator.check(1)


def copy_off_site(operator):
    [profiles] = [block.text for block in blocks(DOCS / "guides/kubernetes.md") if block.language == "ini"]
    (operator.work / "offsite").mkdir()
    profiles = profiles.replace("region =", f"endpoint_url = {operator.s3_url}\nregion =")
    (operator.work / "offsite/aws-config").write_text(profiles)
    operator.edit("offsite.yaml", "s3://offsite/neumann", f"s3://{BUCKET}/offsite")
    operator.edit("config.toml", "# copy_every", "copy_every")
    operator.cluster.until(lambda: operator.status()["protection"]["last_verification"], "a verified backup")
    operator.follow("Off-site copy")


def lose_one_volume_in_a_full_restart(operator):
    """The pod that would restore runs alone at first."""
    cluster = operator.cluster
    cluster.stop(PODS, is_graceful=False)
    cluster.kubectl("delete", "pvc", "data-neumann-0")
    log = cluster.root / "neumann-0.log"
    size, cluster.replicas = log.stat().st_size, 1
    cluster.until(lambda: cluster.reconcile() or b" ready: rpc" in log.read_bytes()[size:], "its start")
    assert not cluster.reconcile()
    cluster.replicas = 3
    cluster.kubectl("rollout", "status", "statefulset/neumann")
    operator.check(1)


def lose_all_volumes(operator):
    operator.wait_for_writes()
    protected = datetime.fromisoformat(operator.status()["archive"]["recoverable_until"]).timestamp()
    operator.cluster.stop(PODS, is_graceful=False)
    killed = time.time()
    operator.follow("All volumes are lost")
    operator.check(2, may_lose=(protected, killed))


def restore_to_a_point_in_time(operator):
    target = time.time()
    operator.wait_for_writes()
    later = {key for key, (started, _) in dict(operator.acknowledged).items() if started > target}
    operator.follow("Restore to a point in time", datetime.fromtimestamp(target, UTC).isoformat())
    assert later <= operator.check(3, may_lose=(target, operator.cluster.pods[PODS[0]].started_at))


def main():
    world.enter("tests.campaigns.kubernetes")
    operator, is_all = Operator(Path(sys.argv[1])), "--all" in sys.argv
    operator.start_s3()
    operator.follow("Install")
    threading.Thread(target=operator.write_forever, daemon=True).start()
    if is_all:
        copy_off_site(operator)
        upgrade_and_scale(operator)
        change_the_token(operator)
        lose_one_volume_in_a_full_restart(operator)
    lose_all_volumes(operator)
    if is_all:
        restore_to_a_point_in_time(operator)
        assert not operator.unread
    operator.cluster.stop(PODS, is_graceful=False)


if __name__ == "__main__":
    isolate()
    main()
