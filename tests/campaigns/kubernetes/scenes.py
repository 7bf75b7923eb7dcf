"""What happens to the cluster, and which part of the guide the operator then follows."""

from __future__ import annotations

import re
import ssl
import threading
import time
import urllib.request
from datetime import UTC, datetime

import neumann
from tests.campaigns.kubernetes.guide import GUIDE, PODS, S3_PORT
from tests.campaigns.kubernetes.real.cluster import OLD_VERSION
from tests.support.cluster import ONE_LEADER
from tests.support.pages import blocks
from tests.support.remotes import BUCKET

NEW_PEERS = "".join(f'  "neumann-{n}=neumann-{n}.neumann.neumann.svc:7878",\n' for n in (3, 4))
OLD_TAG, NEW_TAG = f"newTag: {OLD_VERSION}", f"newTag: {neumann.__version__}"


def install(operator):
    """Installs the last release. The emulator runs this tree under any tag."""
    operator.start_s3()
    operator.edit("kustomization.yaml", NEW_TAG, OLD_TAG)
    # All machines share a few cores. Under other load, stalls would cause one election after another.
    timeout_ms = ONE_LEADER["raft"]["election_timeout_ms"]
    operator.edit("config.toml", "[backup]", f"[raft]\nelection_timeout_ms = {timeout_ms}\n\n[backup]")
    quota = "kubectl create quota team --hard requests.cpu=4,requests.memory=4Gi"
    operator.follow("Install", [("kubectl apply -k", f"{quota}\nkubectl apply -k")])
    operator.use_the_new_token()
    threading.Thread(target=operator.write_forever, daemon=True).start()
    operator.check()


def _check_images(operator, version):
    for pod in PODS:
        image = operator.cluster.kubectl(
            "get", f"pod/{pod}", "--output", "jsonpath={.spec.containers[0].image}"
        )
        assert image.endswith(f":{version}"), image


def upgrade(operator):
    operator.edit("kustomization.yaml", OLD_TAG, NEW_TAG)
    operator.follow("Upgrade")
    _check_images(operator, neumann.__version__)
    operator.check()


def roll_back(operator):
    """One pod has been replaced when the operator undoes an edit."""
    operator.edit("config.toml", "[node]", "[node] # edited")
    operator.run("kubectl apply -k .")
    patch = '{"spec": {"updateStrategy": {"rollingUpdate": {"partition": 2}}}}'
    operator.run(f"kubectl patch statefulset/neumann --type merge --patch '{patch}'")
    operator.run("kubectl rollout status statefulset/neumann")
    operator.edit("config.toml", "[node] # edited", "[node]")
    operator.follow("Roll back")
    operator.check()


def scale(operator):
    operator.edit("config.toml", '",\n]', f'",\n{NEW_PEERS}]')
    operator.follow("Scale up")
    operator.check(voters=5)
    operator.edit("config.toml", NEW_PEERS, "")
    operator.edit("kustomization.yaml", "count: 5", "count: 3")
    operator.follow("Scale down")
    operator.check()


def new_token(operator):
    (operator.work / "secrets/tokens").unlink()
    operator.run("neumann-admin token-create new write --tokens-file secrets/tokens")
    operator.follow("Change tokens, certificates or S3 keys")
    operator.use_the_new_token()
    operator.check()


def off_site(operator):
    [profiles] = [block.text for block in blocks(GUIDE) if block.language == "ini"]
    (operator.work / "offsite").mkdir()
    profiles = profiles.replace("region =", f"endpoint_url = {operator.s3_url}\nregion =")
    (operator.work / "offsite/aws-config").write_text(profiles)
    operator.edit("offsite.yaml", "s3://offsite/neumann", f"s3://{BUCKET}/offsite")
    operator.edit(
        "offsite.yaml", "env:", 'env:\n            - {name: AWS_EC2_METADATA_DISABLED, value: "true"}'
    )
    operator.edit("config.toml", "# copy_every", "copy_every")
    operator.cluster.until(lambda: operator.status()["protection"]["last_verification"], "a verified backup")
    operator.follow("Off-site copy")
    operator.check()


def drain(operator):
    """The budget refuses a second eviction, and the Service leads to the remaining pods."""
    first, second = map(operator.cluster.worker_of, PODS[1:])
    operator.run(f"kubectl drain {first} --delete-emptydir-data")
    operator.run(f"! kubectl drain {second} --delete-emptydir-data --timeout 10s 2>&1")
    assert "disruption budget" in operator.last("drain").output
    operator.wait_for_writes()
    context = ssl.create_default_context(cafile=operator.work / "secrets/ca.pem")
    for key in list(operator.acknowledged)[-10:]:
        url = f"https://neumann-http.neumann.svc:9090/kv/load/{key}"
        request = urllib.request.Request(url, headers={"Authorization": f"Bearer {operator.token}"})
        with urllib.request.urlopen(request, context=context, timeout=60) as response:
            assert f'"{key}"' in response.read().decode()
    operator.run(f"kubectl uncordon {first} {second}")
    operator.run("kubectl rollout status statefulset/neumann")
    operator.check()


def dead_worker(operator):
    """It never returns, and a new worker takes its place."""
    worker = operator.cluster.worker_of("neumann-1")
    operator.cluster.power_off(worker)
    operator.cluster.add_workers(1)
    operator.run(f"kubectl wait --for condition=Ready=Unknown node/{worker} --timeout 5m")
    operator.run("! kubectl delete pod neumann-1 --grace-period 1 --timeout 5s")
    operator.wait_for_writes()
    operator.follow("One volume is lost", [("delete pod neumann-1", "delete pod neumann-1 --force")])
    operator.check()


def one_volume(operator):
    operator.follow("One volume is lost")
    operator.check()


def one_volume_in_a_full_restart(operator):
    """The pod that would restore runs alone at first."""
    cluster = operator.cluster
    cluster.kill_all_pods()
    cluster.kubectl("delete", "pvc", "data-neumann-0")
    log = cluster.root / "neumann-0.log"
    size, cluster.replicas = log.stat().st_size, 1
    cluster.until(lambda: cluster.reconcile() or b" ready: rpc" in log.read_bytes()[size:], "its start")
    assert not cluster.reconcile()
    cluster.replicas = 3
    cluster.kubectl("rollout", "status", "statefulset/neumann")
    operator.check()


def two_volumes(operator):
    """The bucket is unreachable during the last writes, so only the survivor's log has them."""
    rule = f"INPUT --protocol tcp --dport {S3_PORT} --jump REJECT --reject-with tcp-reset"
    operator.run(f"iptables --wait --insert {rule}")
    operator.wait_for_writes()
    replicated = time.time()
    operator.run(f"kubectl exec neumann-2 -- neumann-admin get load {list(operator.acknowledged)[-1]}")
    reconnect = ("kubectl create job", f"iptables --wait --delete {rule}\nkubectl create job")
    operator.follow("Two volumes are lost", [reconnect])
    operator.check(is_restored=True, may_lose=(replicated, operator.last("kubectl delete pod").ended))


def all_volumes(operator):
    operator.wait_for_writes()
    protected = datetime.fromisoformat(operator.status()["archive"]["recoverable_until"]).timestamp()
    operator.cluster.kill_all_pods()
    killed = time.time()
    operator.follow("All volumes are lost")
    operator.check(is_restored=True, may_lose=(protected, killed))


def _restore(operator, edit, earliest, latest):
    """Restore to a target that lies between these two times."""
    operator.wait_for_writes()
    later = {key for key, (started, _) in dict(operator.acknowledged).items() if started > latest}
    operator.follow("Restore to a point in time", [edit])
    stopped = operator.last("--for delete").ended
    assert later <= operator.check(is_restored=True, may_lose=(earliest, stopped))


def point_in_time(operator):
    target = time.time()
    _restore(
        operator, ("UNTIL=.*", f"UNTIL={datetime.fromtimestamp(target, UTC).isoformat()}"), target, target
    )


def restore_point(operator):
    """Returns to the state and the release from before `upgrade`."""
    step = operator.last("restore-point")
    name = re.search(r"before-upgrade-\w+", step.output)[0]
    operator.edit("kustomization.yaml", NEW_TAG, OLD_TAG)
    operator.run("kubectl apply -k .")
    _restore(operator, ("UNTIL_FLAG=.*", f"UNTIL_FLAG=--until-name UNTIL={name}"), step.started, step.ended)
    _check_images(operator, OLD_VERSION)


SCENES = (
    upgrade,
    all_volumes,
    two_volumes,
    point_in_time,
    off_site,
    drain,
    scale,
    one_volume,
    one_volume_in_a_full_restart,
    dead_worker,
    roll_back,
    new_token,
    restore_point,
)
ONLY_REAL = (drain, dead_worker)
ONLY_EMULATED = (scale, one_volume_in_a_full_restart)
"""The first needs five workers, and the second steps the controller."""
