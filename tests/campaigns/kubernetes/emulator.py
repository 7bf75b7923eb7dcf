"""Emulates the part of Kubernetes that docs/guides/kubernetes.md uses: `kubectl`, a StatefulSet and Jobs.

A pod is a real neumann process. It has its own network, mount and process namespaces, a read-only root, and a
new address at each start. Its name resolves only after `DNS_DELAY_S`.

Use the emulator from one thread, inside the private namespaces that `enter` in soak/world.py creates.
"""

import contextlib
import copy
import http.client
import itertools
import json
import os
import re
import shlex
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import time
from pathlib import Path

import yaml

import neumann
from tests.campaigns.soak.world import CLIENTS, Network, must
from tests.support.cluster import BIN
from tests.support.polling import wait_until

DNS_DELAY_S = 2.0
TIMEOUT_S = 240.0
JOBS = ("restore", "offsite")
KUBECTL = r"""() {
    [[ ${!#} != - ]] || set -- "$@" "$(tr -d '\n')"
    echo "${*@Q}" >&$EMULATOR
    read -r -d '' -u $EMULATOR reply
    echo "$reply"
}"""
"""A bash function that passes each call to `Emulator.run`. The input of `-f -` becomes the last word."""


def _expand(text, environ):
    """Replace each `$(NAME)` by its value, as Kubernetes does. An unknown name stays."""
    return re.sub(r"\$\((\w+)\)", lambda match: environ.get(match[1], match[0]), text)


class Pod:
    """A started pod.

    `template` is its pod template, `user` the `setpriv` command that assumes the pod's user, and `process`
    the `unshare` process whose child is the container.
    """

    def __init__(self, name, template, address, user, environ, process):
        self.name = name
        self.template = template
        self.address = address
        self.user = user
        self.environ = environ
        self.process = process
        self.started_at = time.time()

    @property
    def pid(self):
        """The id of the container's process 1, as seen from outside."""
        return int(Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text())

    def handles_sigterm(self):
        """Return whether the process has installed its handler for SIGTERM.

        Outside the image, process 1 would miss a signal that arrives during its imports.
        """
        with contextlib.suppress(ValueError):  # it has not been forked yet
            caught_mask = re.search(r"SigCgt:\s+(\w+)", Path(f"/proc/{self.pid}/status").read_text())[1]
            return int(caught_mask, 16) & 1 << (signal.SIGTERM - 1)

    def is_ready(self):
        """Send the template's readiness probe, and return whether it succeeds."""
        probe = self.template["spec"]["containers"][0]["readinessProbe"]
        request = probe["httpGet"]
        context = ssl._create_unverified_context()  # as kubelet does
        assert request["scheme"] == "HTTPS"
        connection = http.client.HTTPSConnection(
            self.address, request["port"], timeout=probe["timeoutSeconds"], context=context
        )

        try:
            connection.request("GET", request["path"])
            return connection.getresponse().status == 200
        except OSError:
            return False
        finally:
            connection.close()


class Emulator:
    """The emulated cluster. Nothing runs in the background: only `reconcile` starts the StatefulSet's pods.

    `work` is the operator's copy of deploy/kubernetes. The logs and volumes of the pods are in `root`.
    """

    def __init__(self, root, work):
        self.root, self.work = root, work
        self.network = Network([*(f"neumann-{n}" for n in range(5)), *JOBS])  # fails outside a world
        self.host = self.network.address(CLIENTS)
        self.pods = {}
        self.secrets = {}
        self.objects = {}  # the applied manifests, by "kind/name"
        self.replicas = 0
        self.job = None  # the pod of the latest Job
        self._terminating = []  # volume claims whose deletion waits for that of their pods
        self._addresses = (f"10.78.0.{n}" for n in itertools.count(10))
        self._config_maps = {}
        self._resolved = None  # the pods' lines in /etc/hosts
        self._rolled_out = None  # the last template that all pods had

        # These mounts are private to the world, so the machine's own /etc and /var/lib do not change.
        for name in ("upper", "work", "neumann"):
            os.mkdir(f"/run/{name}")
        layers = "lowerdir=/etc,upperdir=/run/upper,workdir=/run/work"
        must("mount", "-t", "overlay", "etc", "-o", layers, "/etc")
        must("mount", "-t", "tmpfs", "lib", "/var/lib")
        for directory in ("/etc/neumann", "/var/lib/neumann"):
            os.makedirs(directory, exist_ok=True)
        Path("/etc/resolv.conf").unlink(missing_ok=True)
        self._publish_names()

    # --- kubelet and DNS -------------------------------------------------------------------------

    def _publish_names(self):
        """Emulate DNS: list the pods that are older than `DNS_DELAY_S` in /etc/hosts."""
        cutoff = time.time() - DNS_DELAY_S
        lines = [
            f"{pod.address} {pod.name}.neumann.neumann.svc\n"
            for pod in self.pods.values()
            if pod.started_at < cutoff
        ]
        if lines != self._resolved:
            self._resolved = lines
            Path("/etc/hosts.new").write_text("".join(["127.0.0.1 localhost\n", *lines]))
            os.replace("/etc/hosts.new", "/etc/hosts")

    def _volume(self, pod, source, group):
        """Return the directory for a pod's volume. Only that of a claim keeps its files across starts."""
        if claim := source.get("persistentVolumeClaim"):
            path = self.root / claim["claimName"]
            (path / "lost+found").mkdir(mode=0o700, parents=True, exist_ok=True)
        else:
            path = self.root / f"{pod}-{source['name']}"
            shutil.rmtree(path, ignore_errors=True)
            path.mkdir()
            secret = source.get("secret", {})
            files = self.secrets[secret["secretName"]] if secret else {}
            if "configMap" in source:
                files = self._config_maps[source["configMap"]["name"]]
            for name, data in files.items():
                (path / name).write_bytes(data)
                (path / name).chmod(secret.get("defaultMode", 0o644))
                os.chown(path / name, 0, group)

        os.chown(path, 0, group)
        path.chmod(0o2755 if "secret" in source or "configMap" in source else 0o2775)
        return path

    def _container_environment(self, pod_name, container):
        """Return the variables that a container gets from its `envFrom` and `env`."""
        environ = {"PATH": f"{BIN}:/usr/bin:/bin:/usr/sbin", "HOME": "/var/lib/neumann"}
        for source in container.get("envFrom", ()):
            environ |= self.secrets[source["secretRef"]["name"]]

        pod_fields = {"metadata.name": pod_name}
        for variable in container["env"]:
            field = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
            environ[variable["name"]] = pod_fields[field] if field else _expand(variable["value"], environ)
        return environ

    def _start(self, name, template, claims=()):
        """Start a pod from its template, with `claims` as additional volumes."""
        spec = template["spec"]
        (container,) = spec["containers"]
        security = spec["securityContext"]
        environ = self._container_environment(name, container)

        # The container is a shell script. It first mounts the volumes, and makes the root read-only.
        volumes = {
            source["name"]: self._volume(name, source, security["fsGroup"])
            for source in (*spec["volumes"], *claims)
        }
        steps = [
            f"mount --bind {volumes[mount['name']]} {mount['mountPath']}"
            for mount in container["volumeMounts"]
        ]
        assert container["securityContext"]["readOnlyRootFilesystem"]
        steps += [f"mount -o remount,bind,ro {path}" for path in ("/", "/tmp") if os.path.ismount(path)]

        # Then it runs the container's command as the pod's user.
        user = ["setpriv", f"--reuid={security['runAsUser']}", f"--regid={security['runAsGroup']}"]
        user += [f"--groups={security['fsGroup']}", "--no-new-privs", "--pdeathsig=KILL"]
        # The checkout or the interpreter may be in a private home.
        if subprocess.run([*user, "test", "-r", neumann.__file__, "-a", "-x", sys.executable]).returncode:
            user += ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]
        arguments = [_expand(argument, environ) for argument in container["args"]]
        steps += ["cd /var/lib/neumann", f"exec {shlex.join([*user, *arguments])}"]

        address = next(self._addresses)
        must("ip", "-n", name, "address", "flush", "dev", "eth0")
        must("ip", "-n", name, "address", "add", f"{address}/24", "dev", "eth0")

        command = [*self.network.launcher(name), "unshare", "--mount", "--pid", "--fork", "--kill-child"]
        with open(self.root / f"{name}.log", "ab") as log:
            process = subprocess.Popen(
                [*command, "sh", "-ec", "\n".join(steps)], env=environ, stdout=log, stderr=log
            )
        return Pod(name, template, address, user, environ, process)

    def stop(self, names, *, is_graceful=True):
        """Stop these pods, and wait for them. After a graceful stop, each must exit with 0."""
        pods = [self.pods.pop(name) for name in names]
        for pod in pods:
            self.until(pod.handles_sigterm, f"the start of {pod.name}")
            os.kill(pod.pid, signal.SIGTERM if is_graceful else signal.SIGKILL)
        for pod in pods:
            code = pod.process.wait(pod.template["spec"]["terminationGracePeriodSeconds"])
            assert code == 0 or not is_graceful, f"{pod.name} stopped with {code}"
        self._publish_names()

    def kill_all_pods(self):
        self.stop(list(self.pods), is_graceful=False)

    # --- the controller --------------------------------------------------------------------------

    def reconcile(self):
        """Take one step of the StatefulSet's controller, and return whether the rollout is complete."""
        spec = self._spec
        assert spec["podManagementPolicy"] == "Parallel"
        wanted = [f"neumann-{n}" for n in range(self.replicas)]
        crashed = [pod.name for pod in self.pods.values() if pod.process.poll() is not None]
        assert not crashed, "a pod has crashed"
        self.stop([name for name in self.pods if name not in wanted])

        # Start the missing pods. Those below a rolling update's partition keep the previous template.
        rolling = spec["updateStrategy"]["rollingUpdate"]  # None with OnDelete
        updated = wanted[rolling["partition"] :] if rolling else wanted
        if all(pod.template == spec["template"] for pod in self.pods.values()):
            self._rolled_out = spec["template"]
        for name in wanted:
            if name not in self.pods:
                claim = spec["volumeClaimTemplates"][0]["metadata"]["name"]
                volume = {"name": claim, "persistentVolumeClaim": {"claimName": f"{claim}-{name}"}}
                template = spec["template"] if name in updated else self._rolled_out
                self.pods[name] = self._start(name, template, [volume])
        self._publish_names()

        # A rolling update replaces one pod at a time, from the highest ordinal down.
        for name in reversed(wanted):
            if rolling and name in updated and self.pods[name].template != spec["template"]:
                self.stop([name])
                return False
            if not self.pods[name].is_ready():
                return False
        return len(self._resolved) == len(wanted)

    def until(self, condition, what):
        wait_until(condition, what, TIMEOUT_S, every_s=0.2)

    def _apply(self):
        """Emulate `kubectl apply -k .`: load the manifests, and set image, configuration and replicas."""
        kustomization = yaml.safe_load((self.work / "kustomization.yaml").read_text())
        for file in kustomization["resources"]:
            for manifest in yaml.safe_load_all((self.work / file).read_text()):
                self.objects[f"{manifest['kind'].lower()}/{manifest['metadata']['name']}"] = manifest

        # As with kustomize, the ConfigMap's name depends on its files, so an edit changes the templates.
        (generator,) = kustomization["configMapGenerator"]
        (image,) = kustomization["images"]
        files = {name: (self.work / name).read_bytes() for name in generator["files"]}
        config_map = f"config-{hash(repr(files))}"
        self._config_maps[config_map] = files
        for template in (self._spec["template"], *map(self._job_template, JOBS)):
            template["spec"]["containers"][0]["image"] = f"{image['newName']}:{image['newTag']}"
            for volume in template["spec"]["volumes"]:
                if volume.get("configMap") == {"name": generator["name"]}:
                    volume["configMap"] = {"name": config_map}
        self.replicas = kustomization["replicas"][0]["count"]

    @property
    def _spec(self):
        return self.objects["statefulset/neumann"]["spec"]

    def _job_template(self, name):
        return self.objects[f"cronjob/neumann-{name}"]["spec"]["jobTemplate"]["spec"]["template"]

    def _field(self, resource, path):
        """Return the value that `kubectl get` prints for this JSONPath, after one step of the controller."""
        self.reconcile()
        pod = self.pods.get(resource.removeprefix("pod/"))
        match path:
            case ".metadata.generation" | ".status.observedGeneration":
                return 1
            case ".spec.replicas":
                return self.replicas
            case ".status.updateRevision":
                return hash(repr(self._spec["template"]))
            case ".metadata.labels.controller-revision-hash":
                return hash(repr(pod.template)) if pod else ""
            case ".spec.containers[0].image":
                return pod.template["spec"]["containers"][0]["image"]
            case ".metadata.deletionTimestamp":
                return ""
            case '.status.conditions[?(@.type=="Ready")].status':
                return pod.is_ready() if pod else ""
        raise AssertionError(f"not emulated: {path} of {resource}")

    def run(self, line):
        """Run a shell command that must succeed, and return its output. Its `kubectl` calls this emulator."""
        emulator_end, shell_end = socket.socketpair()
        environ = os.environ | {"BASH_FUNC_kubectl%%": KUBECTL, "EMULATOR": str(shell_end.fileno())}
        options = {"cwd": self.work, "env": environ, "pass_fds": [shell_end.fileno()], "text": True}
        shell = subprocess.Popen(["bash", "-o", "pipefail", "-ec", line], stdout=subprocess.PIPE, **options)
        shell_end.close()

        # Answer each `kubectl` call until the shell exits.
        with emulator_end, emulator_end.makefile() as requests:
            for request in requests:
                emulator_end.sendall(f"{self.kubectl(*shlex.split(request))}\0".encode())
        output, _ = shell.communicate()
        assert shell.returncode == 0, f"{line} ended with {shell.returncode}: {output}"
        return output

    def _exec(self, pod, command):
        """Run a command that must succeed inside a pod, and return its output."""
        enter = ["nsenter", f"--target={pod.pid}", "--mount", "--net", "--wd", *pod.user]
        done = subprocess.run([*enter, *command], env=pod.environ, capture_output=True, text=True)
        assert done.returncode == 0, f"{command} ended with {done.returncode}: {done.stdout}{done.stderr}"
        return done.stdout

    def kubectl(self, *words):
        """Perform one `kubectl` command, and return its output. The first case that matches applies."""
        match words:
            case ("apply", "-f", "namespace.yaml") | ("config", "set-context", *_) | ("create", "quota", *_):
                pass
            case "replace", "-f", "-", _:  # the dry run before it has stored the secret
                pass

            # Secrets
            case "create", "secret", "generic", name, "--from-file", directory, *_:
                self.secrets[name] = {
                    path.name: path.read_bytes() for path in (self.work / directory).iterdir()
                }
            case "create", "secret", "generic", name, "--from-env-file", file, *_:
                self.secrets[name] = dict(
                    line.split("=", 1) for line in (self.work / file).read_text().split()
                )

            # The StatefulSet, its pods and their volumes
            case "apply", "-k", ".":
                self._apply()
            case "rollout", "status", "statefulset/neumann":
                self.until(self.reconcile, "the rollout")
            case "rollout", "restart", "statefulset/neumann":
                self._spec["template"] = self._spec["template"] | {"restartedAt": time.time()}
            case "get", resource, *_, "--output", output:
                return self._field(resource, output.removeprefix("jsonpath=").strip("{}"))
            case "patch", "statefulset/neumann", "--type", "merge", "--patch", patch:
                self._spec["updateStrategy"] |= json.loads(patch)["spec"]["updateStrategy"]
            case "delete", "pod", "--ignore-not-found", *names:
                self.stop(names)
            case "scale", "statefulset/neumann", "--replicas", count:
                self.replicas = int(count)
            case "wait", "--for", "delete", "pod", "--selector", "app=neumann", "--timeout", _:
                assert self.reconcile()
                assert not self.pods
            case "exec", name, "--", "true":  # The guide repeats this until the container runs.
                self.until(lambda: self.reconcile() or self.pods[name].handles_sigterm(), f"{name} to run")
            case "exec", name, "--", *command:
                return self._exec(self.pods[name], command)
            case "delete", "pvc", *claims, "--wait=false":  # they stay until their pods are deleted
                self._terminating = claims
            case "delete", "pod", *names:
                self.stop(names)
                self.kubectl("delete", "pvc", *self._terminating)
            case "wait", "--for", "condition=PodScheduled", *_:
                self.reconcile()
            case "delete", "pvc", *claims:
                for claim in claims:
                    assert claim.removeprefix("data-") not in self.pods, f"{claim} is in use"
                    shutil.rmtree(self.root / claim)

            # Jobs
            case "set", "env", "cronjob/neumann-restore", *assignments:
                [container] = self._job_template("restore")["spec"]["containers"]
                for name, value in (assignment.split("=") for assignment in assignments):
                    container["env"].append({"name": name, "value": value})
            case "create", "job", name, "--from", source if source == f"cronjob/neumann-{name}":
                self.job = self._start(name, copy.deepcopy(self._job_template(name)))
            case "create", "job", "restore", "--from", _, "--dry-run=client", "--output", "json":
                return json.dumps(self._job_template("restore"), indent=4)
            case "create", "-f", "-", template:
                self.job = self._start("restore", json.loads(template))
            case "wait", "--for", "jsonpath={.status.conditions[0].status}=True", _, "--timeout", _:
                self.job.process.wait(TIMEOUT_S)
            case "wait", "--for", "condition=complete", _, "--timeout", _:
                assert self.job.process.returncode == 0, "the Job has failed"
            case "logs", job:
                return (self.root / f"{job.removeprefix('job/')}.log").read_text()
            case "delete", "job", "restore":
                self.job = None
            case _:
                raise AssertionError(f"not emulated: kubectl {shlex.join(words)}")
        return ""
