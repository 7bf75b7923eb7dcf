"""The guide on the emulated StatefulSet, and the manifests at a real API server."""

import contextlib
import json
import subprocess
import sys
import time

import pytest

from tests.campaigns.faults.world import why_impossible
from tests.support import programs
from tests.support.pages import DOCS
from tests.support.ports import free_ports

BASE = DOCS.parent / "deploy/kubernetes"


@pytest.mark.skipif(why_impossible() != "", reason=why_impossible())
@pytest.mark.parametrize(
    "flags", [[], pytest.param(["--all"], marks=[pytest.mark.slow, pytest.mark.timeout(1500)])]
)
def test_the_guide(tmp_path, flags):
    command = [sys.executable, "-m", "tests.campaigns.kubernetes", tmp_path, *flags]
    done = subprocess.run(command, cwd=DOCS.parent, capture_output=True, text=True)
    logs = "".join(f"\n{path.name}:\n{path.read_text()[-3000:]}" for path in sorted(tmp_path.glob("*.log")))
    assert done.returncode == 0, done.stdout + done.stderr + logs


@pytest.fixture
def kubectl(tmp_path):
    """An API server on loopback. From conda-forge: kubernetes-server, kubernetes-client and etcd."""
    programs.require("kube-apiserver", "kubectl", "etcd", "openssl")
    client, peer, port = free_ports(3)
    etcd, key = f"http://127.0.0.1:{client}", tmp_path / "accounts.key"
    subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
    (tmp_path / "tokens").write_text("test,admin,admin,system:masters\n")
    servers = (
        f"etcd --data-dir=etcd --listen-client-urls={etcd} --advertise-client-urls={etcd} "
        f"--listen-peer-urls=http://127.0.0.1:{peer}",
        f"kube-apiserver --etcd-servers={etcd} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 "
        f"--secure-port={port} --cert-dir=certs --token-auth-file=tokens --endpoint-reconciler-type=none "
        f"--service-account-key-file={key} --service-account-signing-key-file={key} "
        "--service-account-issuer=test --service-cluster-ip-range=10.96.0.0/24",
    )
    options = [f"--server=https://127.0.0.1:{port}", "--token=test", f"--cache-dir={tmp_path}/cache"]
    options += [f"--certificate-authority={tmp_path}/certs/apiserver.crt", "--kubeconfig=/dev/null"]

    def run(*words, given=None, check=True):
        command = ["kubectl", *options, "--namespace=neumann", "--warnings-as-errors", *words]
        done = subprocess.run(command, input=given, capture_output=True, text=True)
        assert done.returncode == 0 or not check, done.stderr
        return done

    with contextlib.ExitStack() as stack:
        log = stack.enter_context(open(tmp_path / "servers.log", "wb"))
        for command in servers:
            process = stack.enter_context(subprocess.Popen(command.split(), cwd=tmp_path, stderr=log))
            stack.callback(process.kill)
        deadline = time.monotonic() + 200
        while run("get", "--raw", "/readyz", check=False).returncode:
            assert process.poll() is None and time.monotonic() < deadline, (
                tmp_path / "servers.log"
            ).read_text()
            time.sleep(0.5)
        yield run


@pytest.mark.slow
def test_an_api_server_admits_the_pods_under_the_restricted_policy(kubectl):
    kubectl("apply", "-f", BASE / "namespace.yaml")
    kubectl("apply", "--validate=strict", "-k", BASE)
    kubectl("set", "env", "cronjob/neumann-restore", "UNTIL=latest")
    kubectl("create", "job", "restore", "--from", "cronjob/neumann-restore")
    kubectl("create", "serviceaccount", "default")
    for owner in ("job/restore", "statefulset/neumann"):
        spec = json.loads(kubectl("get", owner, "-o", "json").stdout)["spec"]["template"]["spec"]
        volumes = {volume["name"]: volume for volume in spec["volumes"]}
        kubectl("get", "configmap", volumes["config"]["configMap"]["name"])
        assert volumes["secrets"]["secret"]["defaultMode"] == 0o440
        if "data" not in volumes:  # the controller adds it
            spec["volumes"].append({"name": "data", "persistentVolumeClaim": {"claimName": "data-neumann-0"}})
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "pod"}, "spec": spec}
        kubectl("create", "--dry-run=server", "-f", "-", given=json.dumps(pod))
    del spec["securityContext"]
    refused = kubectl("create", "--dry-run=server", "-f", "-", given=json.dumps(pod), check=False)
    assert refused.returncode and "PodSecurity" in refused.stderr
