"""Tests deploy/kubernetes and its guide, docs/guides/kubernetes.md.

The first tests run this package's campaign, which follows the guide on an emulator or a real cluster. The
later ones apply the manifests to a real API server and its controllers. No container runs there, and the
class `Kubelet` reports the pods' status instead.
"""

import contextlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import time

import pytest
import yaml

from tests.campaigns.kubernetes.real import cluster as real
from tests.campaigns.soak.world import why_impossible
from tests.support import programs
from tests.support.pages import DOCS
from tests.support.ports import free_ports

pytestmark = pytest.mark.integration

MANIFESTS = DOCS.parent / "deploy/kubernetes"

# The exit codes of deploy/kubernetes/rollout
ROLLED_OUT = 0
TIMED_OUT = 1
UNKNOWN_POD = 2


def follow_the_guide(directory, *flags):
    """Run the campaign with these flags. If it fails, show the end of each log."""
    command = ["setpriv", "--pdeathsig=KILL", sys.executable, "-m", __package__, directory, *flags]
    code = subprocess.run(command, cwd=DOCS.parent).returncode
    logs = sorted([*directory.glob("*.log"), *directory.glob("machines/*/log/pods/*/*/*.log")])
    assert code == 0, "".join(f"\n{path}:\n{path.read_text()[-3000:]}" for path in logs)


@pytest.mark.skipif(why_impossible() != "", reason=why_impossible())
@pytest.mark.parametrize(
    "flags",
    [
        pytest.param(["--scenes", "all_volumes"], marks=pytest.mark.release("campaigns")),
        pytest.param([], marks=[pytest.mark.release, pytest.mark.timeout(1500)]),
    ],
)
def test_the_guide_on_the_emulator(tmp_path, flags):
    follow_the_guide(tmp_path, *flags)


@pytest.mark.release("pods")
@pytest.mark.timeout(3600)
def test_the_guide_on_a_real_cluster(tmp_path):
    if reason := real.why_impossible(tmp_path):
        pytest.skip(reason)
    follow_the_guide(tmp_path, "--real")


@pytest.mark.parametrize("file", ["restore.yaml", "offsite.yaml"])
def test_a_quota_that_admits_the_nodes_admits_the_job(file):
    """A quota refuses a pod that omits one of its resources, so a Job states the same as the nodes."""

    def stated_resources(owner):
        [container] = owner["spec"]["template"]["spec"]["containers"]
        return {kind: set(amounts) for kind, amounts in container["resources"].items()}

    nodes, _ = yaml.safe_load_all((MANIFESTS / "statefulset.yaml").read_text())
    job = yaml.safe_load((MANIFESTS / file).read_text())["spec"]["jobTemplate"]
    assert stated_resources(job) == stated_resources(nodes)


@pytest.fixture
def kubectl(tmp_path, monkeypatch):
    """Start an API server on loopback, and yield a function that runs `kubectl` against it.

    The programs come from conda-forge: kubernetes-server, kubernetes-client and etcd.
    """
    programs.require("kube-apiserver", "kubectl", "etcd", "openssl")
    etcd_port, peer_port, port = free_ports(3)
    etcd, key = f"http://127.0.0.1:{etcd_port}", tmp_path / "accounts.key"
    subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
    (tmp_path / "tokens").write_text("test,admin,admin,system:masters\n")
    servers = (
        f"etcd --data-dir=etcd --listen-client-urls={etcd} --advertise-client-urls={etcd} "
        f"--listen-peer-urls=http://127.0.0.1:{peer_port}",
        f"kube-apiserver --etcd-servers={etcd} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 "
        f"--secure-port={port} --cert-dir=certs --token-auth-file=tokens --endpoint-reconciler-type=none "
        f"--service-account-key-file={key} --service-account-signing-key-file={key} "
        "--service-account-issuer=test --service-cluster-ip-range=10.96.0.0/24",
    )

    cluster = {"server": f"https://127.0.0.1:{port}", "certificate-authority": "certs/apiserver.crt"}
    config = {
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": {"token": "test"}}],
        "contexts": [
            {"name": "test", "context": {"cluster": "test", "user": "test", "namespace": "neumann"}}
        ],
        "current-context": "test",
    }
    (tmp_path / "kubeconfig").write_text(json.dumps(config))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "kubeconfig"))
    monkeypatch.setenv("KUBECACHEDIR", str(tmp_path / "cache"))

    def run(*words, stdin=None, check=True):
        command = ["kubectl", f"--kubeconfig={tmp_path}/kubeconfig", "--warnings-as-errors", *words]
        done = subprocess.run(command, input=stdin, capture_output=True, text=True)
        assert done.returncode == 0 or not check, done.stderr
        return done

    with contextlib.ExitStack() as stack:
        log = stack.enter_context(open(tmp_path / "servers.log", "wb"))
        for command in servers:
            process = stack.enter_context(subprocess.Popen(command.split(), cwd=tmp_path, stderr=log))
            stack.callback(process.kill)

        # Wait until the API server, which is the last process, is ready.
        deadline = time.monotonic() + 200
        while run("get", "--raw", "/readyz", check=False).returncode:
            assert process.poll() is None, (tmp_path / "servers.log").read_text()
            assert time.monotonic() < deadline, (tmp_path / "servers.log").read_text()
            time.sleep(0.5)
        yield run


@pytest.mark.release
def test_an_api_server_admits_the_pods_under_the_restricted_policy(kubectl):
    kubectl("apply", "-f", MANIFESTS / "namespace.yaml")
    kubectl("apply", "--validate=strict", "-k", MANIFESTS)
    kubectl("set", "env", "cronjob/neumann-restore", "UNTIL=latest")
    kubectl("create", "job", "restore", "--from", "cronjob/neumann-restore")
    kubectl("create", "serviceaccount", "default")
    kubectl("create", "job", "offsite", "--from", "cronjob/neumann-offsite")

    # No controller runs, so submit a pod from each template in a dry run.
    for owner in ("job/restore", "job/offsite", "statefulset/neumann"):
        spec = json.loads(kubectl("get", owner, "-o", "json").stdout)["spec"]["template"]["spec"]
        volumes = {volume["name"]: volume for volume in spec["volumes"]}
        if owner != "job/offsite":
            kubectl("get", "configmap", volumes["config"]["configMap"]["name"])
        assert volumes["secrets"]["secret"]["defaultMode"] == 0o440

        if "data" not in volumes:  # the controller adds it
            spec["volumes"].append({"name": "data", "persistentVolumeClaim": {"claimName": "data-neumann-0"}})
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "pod"}, "spec": spec}
        kubectl("create", "--dry-run=server", "-f", "-", stdin=json.dumps(pod))

    # The policy is really enforced: it refuses the last pod without its security context.
    del spec["securityContext"]
    refused = kubectl("create", "--dry-run=server", "-f", "-", stdin=json.dumps(pod), check=False)
    assert refused.returncode
    assert "PodSecurity" in refused.stderr


class Kubelet:
    """A fake kubelet that reports each pod as ready, unless its name is in `down` or its tag in `broken`."""

    def __init__(self, kubectl):
        self.kubectl = kubectl
        self.down = set()
        self.broken = set()

    def report(self):
        """Update each pod's status, and return the tag of each ready pod's image, by the pod's ordinal."""
        tags = {}
        for pod in json.loads(self.kubectl("get", "pods", "-l", "app=neumann", "-o", "json").stdout)["items"]:
            name = pod["metadata"]["name"]
            tag = pod["spec"]["containers"][0]["image"].rpartition(":")[2]
            is_ready = name not in self.down and tag not in self.broken

            status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(is_ready)}]}
            # The uid makes the patch fail if the pod has been replaced.
            patch = json.dumps({"metadata": {"uid": pod["metadata"]["uid"]}, "status": status})
            self.kubectl("patch", "pod", name, "--subresource=status", "--patch", patch, check=False)
            if is_ready:
                tags[int(name.removeprefix("neumann-"))] = tag
        return tags

    def roll_out(self, *pods, timeout_s=600):
        """Run deploy/kubernetes/rollout while reporting the pods' status, and return its exit code."""
        environ = os.environ | {"TIMEOUT_S": str(timeout_s)}
        self.report()
        with subprocess.Popen([MANIFESTS / "rollout", *pods], env=environ) as script:
            while script.poll() is None:
                self.report()
                time.sleep(0.2)
        return script.returncode


@pytest.fixture
def apply(kubectl, tmp_path):
    """Start the controllers, and yield a function that applies the manifests with a given image tag."""
    programs.require("kube-controller-manager")
    work = shutil.copytree(MANIFESTS, tmp_path / "work")

    def run(tag):
        text = (MANIFESTS / "kustomization.yaml").read_text()
        (work / "kustomization.yaml").write_text(re.sub(r"newTag: [\w.]+", f"newTag: {tag}", text))
        kubectl("apply", "-k", work)

    kubectl("apply", "-f", MANIFESTS / "namespace.yaml")
    kubectl("create", "serviceaccount", "default")
    command = ["kube-controller-manager", f"--kubeconfig={tmp_path}/kubeconfig", "--secure-port=0"]
    command += ["--controllers=statefulset,job", "--leader-elect=false"]
    with open(tmp_path / "controllers.log", "wb") as log, subprocess.Popen(command, stderr=log) as process:
        yield run
        process.kill()


@pytest.mark.release
def test_a_rollout_stops_no_healthy_pod_while_another_is_down(kubectl, apply):
    kubelet = Kubelet(kubectl)

    # No pod of the first image becomes ready. The script replaces them all when they are named.
    kubelet.broken = {"broken"}
    apply("broken")
    kubectl("wait", "--for=jsonpath={.status.replicas}=3", "statefulset/neumann", "--timeout=5m")
    apply("old")
    assert kubelet.roll_out("neumann-0", "neumann-1", "neumann-2") == ROLLED_OUT
    assert kubelet.roll_out("neumann-3") == UNKNOWN_POD

    # While neumann-0 is down, the healthy pods keep their image. The rollout succeeds once it is back.
    kubelet.down = {"neumann-0"}
    apply("new")
    assert kubelet.roll_out(timeout_s=3) == TIMED_OUT
    assert kubelet.report() == {1: "old", 2: "old"}
    kubelet.down = set()
    assert kubelet.roll_out() == ROLLED_OUT
    assert kubelet.report() == {0: "new", 1: "new", 2: "new"}

    # Naming the pod that is down does not stop a healthy one either.
    kubelet.down = {"neumann-1"}
    apply("old")
    assert kubelet.roll_out("neumann-1", timeout_s=3) == TIMED_OUT
    assert kubelet.report() == {0: "new", 2: "new"}
    kubelet.down = set()
    assert kubelet.roll_out("neumann-1") == ROLLED_OUT
    assert kubelet.report() == {0: "old", 1: "old", 2: "old"}


@pytest.mark.release
def test_the_guide_waits_only_until_the_restore_has_ended(kubectl, apply):
    """The guide's first `kubectl wait` returns when the Job ends either way, and its second tells which."""
    guide = (DOCS / "guides/kubernetes.md").read_text()
    distinct_waits = dict.fromkeys(re.findall(r"kubectl (wait .* job/restore .*)", guide))
    wait_for_end, wait_for_success = map(shlex.split, distinct_waits)
    apply("old")

    for phase in ("Failed", "Succeeded"):
        kubectl("create", "job", "restore", "--from", "cronjob/neumann-restore")
        kubectl("wait", "--for=jsonpath={.status.active}=1", "job/restore", "--timeout=5m")
        assert "timed out" in kubectl(*wait_for_end, "--timeout=1s", check=False).stderr

        # End the Job's pod in this phase.
        pod = kubectl("get", "pods", "-l", "job-name=restore", "-o", "name").stdout.strip()
        kubectl("patch", pod, "--subresource=status", "--patch", json.dumps({"status": {"phase": phase}}))
        kubectl(*wait_for_end)
        assert bool(kubectl(*wait_for_success, check=False).returncode) == (phase == "Failed")
        kubectl("delete", "job/restore", pod)
