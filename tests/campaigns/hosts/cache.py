"""Downloads and builds the files that the hosts need, before the campaign enters its isolated network.

They are kept in .cache/hosts:

base/image      Debian 12, with what a cloud image has, and with cron, jq and aws. Its /srv/debs is an
                apt repository with the packages that the playbook installs.
base/pythonX.Y  conda-forge's Python for this tree, which the hosts mount at `PYTHON_PREFIX`
base/ansible    a virtual environment with Ansible
releases/NAME   the source and the wheel of this tree ("new") and of the last release ("old")
releases/wheels the dependencies of those wheels
"""

import hashlib
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from tests.campaigns.hosts.network import ADDRESSES, S3_ENVIRON
from tests.support import cluster
from tests.support.releases import RELEASED, ROOT, change, install_python

CACHE = ROOT / ".cache/hosts"
BASE = CACHE / "base"
RELEASES = CACHE / "releases"
SAVED = CACHE / "saved"  # the disks that `Machines.save` stores
LOGS = CACHE / "logs"
OLD_VERSION = list(RELEASED)[-1]
PYTHON_VERSION = (ROOT / ".python-version").read_text().strip()
PYTHON = BASE / f"python{PYTHON_VERSION}"
PYTHON_PREFIX = f"/usr/local/python{PYTHON_VERSION}"
HOST_PYTHON = f"{PYTHON_PREFIX}/bin/python{PYTHON_VERSION}"

_PACKAGES = "systemd-sysv,systemd-container,dbus,openssh-server,cron,sudo,python3-apt,iproute2,jq"
_REPO_PACKAGES = ("python3-venv", "curl", "rsync", "awscli")  # debootstrap cannot resolve what awscli needs.
_SOURCES = ("neumann", "deploy", "pyproject.toml", "README.md", "LICENSE")
_MASKED_UNITS = (  # They would use the kernel that all hosts share, or waste CPU.
    "apt-daily-upgrade.timer",
    "apt-daily.timer",
    "console-getty.service",
    "dev-hugepages.mount",
    "e2scrub_all.timer",
    "e2scrub_reap.service",
    "fstrim.timer",
    "getty.target",
    "modprobe@.service",
    "proc-sys-fs-binfmt_misc.automount",
    "proc-sys-fs-binfmt_misc.mount",
    "sys-fs-fuse-connections.mount",
    "sys-kernel-config.mount",
    "sys-kernel-debug.mount",
    "sys-kernel-tracing.mount",
    "systemd-binfmt.service",
    "systemd-journald-audit.socket",
    "systemd-logind.service",
    "systemd-modules-load.service",
    "systemd-pstore.service",
    "systemd-random-seed.service",
    "systemd-sysctl.service",
)
# This script runs inside the image. All hosts share its ssh keys, so each can log in on any other.
_FINISH_THE_IMAGE = """
apt-get update
DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends awscli
rm -rf /var/cache/apt/* /var/lib/apt/lists/* /etc/hostname /etc/cron.daily/* /var/lib/dbus/machine-id
touch -d yesterday /var/lib/apt/lists
chmod 755 /usr/local/bin/aws
mkdir -p /root/.ssh
cd /root/.ssh
ssh-keygen -q -t ed25519 -N '' -f id_ed25519
cp id_ed25519.pub authorized_keys
echo "* $(cat /etc/ssh/ssh_host_ed25519_key.pub)" >known_hosts
useradd --create-home --shell /bin/bash debian
cp -r /root/.ssh /home/debian
chown -R debian /home/debian
"""
_UNSHARE = ("unshare", "--mount", "--pid", "--uts", "--fork", "--mount-proc")
_PIP = (sys.executable, "-m", "pip", "--quiet")

# Runs a command that must succeed, and returns its output.
must = partial(cluster.must, timeout_s=1800)


def build(*, reuse: bool) -> None:
    """Build the missing parts. Without `reuse`, first delete the parts that depend on this tree."""
    if not reuse:
        must(["rm", "-rf", "--one-file-system", RELEASES, SAVED])
    for directory in (BASE, SAVED, LOGS):
        directory.mkdir(parents=True, exist_ok=True)

    builders = {
        BASE / "image": _build_image,
        BASE / "ansible": _install_ansible,
        PYTHON: _install_python,
        RELEASES: _build_releases,
    }
    with ThreadPoolExecutor() as pool:
        list(pool.map(_build_once, builders, builders.values()))


def wheel(release: str) -> Path:
    (path,) = (RELEASES / release).glob("*.whl")
    return path


def _build_once(directory: Path, builder: Callable[[Path], None]) -> None:
    """Build the directory from scratch, unless an earlier run has completed it."""
    if not (directory / "complete").exists():
        must(["rm", "-rf", "--one-file-system", directory])
        builder(directory)
        (directory / "complete").touch()


def _build_image(image: Path) -> None:
    must([*_UNSHARE, "debootstrap", "--variant=minbase", f"--include={_PACKAGES}", "bookworm", image])
    _download_debs(image, image / "srv/debs")
    _configure(image)


def _download_debs(image: Path, debs: Path) -> None:
    """Create an apt repository in `debs`, with `_REPO_PACKAGES` and the dependencies that the image lacks."""
    (debs / "partial").mkdir(parents=True)
    options = {
        "Debug::NoLocking": 1,
        "Dir::Etc::sourceparts": "-",
        "Dir::Etc::sourcelist": image / "etc/apt/sources.list",
        "Dir::State::lists": image / "var/lib/apt/lists",
        "Dir::State::status": image / "var/lib/dpkg/status",
        "Dir::Cache": image / "var/cache/apt",
        "Dir::Cache::archives": debs,
    }
    apt = ["apt-get", "--yes", *(f"--option={name}={value}" for name, value in options.items())]
    must([*apt, "install", "--download-only", "--no-install-recommends", *_REPO_PACKAGES])

    # Write the repository's index.
    with (debs / "Packages").open("w") as index:
        for download in sorted(debs.glob("*.deb")):
            deb = download.rename(debs / download.name.replace("%", ""))  # apt reads the name as a URL.
            index.write(must(["dpkg-deb", "--field", deb]))
            index.write(f"Filename: ./{deb.name}\nSize: {deb.stat().st_size}\n")
            index.write(f"SHA256: {hashlib.sha256(deb.read_bytes()).hexdigest()}\n\n")


def _configure(image: Path) -> None:
    """Set the image up for the campaign's network, with local sources for apt and pip."""
    host_lines = [f"{address} {host} {host}.example.org" for host, address in ADDRESSES.items()]
    files = {
        "etc/apt/sources.list": ["deb [trusted=yes] file:/srv/debs ./"],
        "etc/hosts": ["127.0.0.1 localhost", *host_lines, f"{ADDRESSES['n1']} leader"],
        "etc/machine-id": [],
        "etc/pip.conf": ["[global]", "no-index = true", "find-links = /srv/wheels"],
        "etc/resolv.conf": [],
        "etc/ssh/sshd_config.d/cheap.conf": ["KexAlgorithms curve25519-sha256"],
        "etc/sudoers.d/debian": ["debian ALL=(ALL) NOPASSWD: ALL"],
        "usr/local/bin/aws": [  # Debian's aws ignores AWS_ENDPOINT_URL.
            "#!/bin/sh",
            *(f"export {name}={value}" for name, value in S3_ENVIRON.items()),
            'exec /usr/bin/aws --endpoint-url "$AWS_ENDPOINT_URL" "$@"',
        ],
    }
    for name, lines in files.items():
        (image / name).unlink(missing_ok=True)  # A link could lead out of the image.
        (image / name).write_text("".join(f"{line}\n" for line in lines))

    change(image / "etc/nsswitch.conf", r"(?m)^hosts:.*", "hosts: files")
    for unit in _MASKED_UNITS:
        (image / "etc/systemd/system" / unit).symlink_to("/dev/null")
    must([*_UNSHARE, "chroot", image, "env", "-u", "TMPDIR", "sh", "-ec", _FINISH_THE_IMAGE])


def _install_python(directory: Path) -> None:
    install_python(directory.resolve(), PYTHON_VERSION, f"--relocate-prefix={PYTHON_PREFIX}")


def _install_ansible(directory: Path) -> None:
    """Install Ansible for Debian's Python, an optimized build, because Ansible uses much of the CPU time."""
    must(["/usr/bin/python3", "-m", "venv", "--without-pip", directory.resolve()])
    must([*_PIP, "--python", directory.resolve(), "install", "ansible-core"])


def _build_releases(directory: Path) -> None:
    """Build the wheels of the last release and of this tree, and download their dependencies."""
    old, new, wheels = directory / "old", directory / "new", directory / "wheels"
    old.mkdir(parents=True)
    new.mkdir()
    old_commit = RELEASED[OLD_VERSION][0]
    must(["git", "-C", ROOT, "archive", "--output", old / "source.tar", old_commit, *_SOURCES])
    must(["tar", "-C", ROOT, "--exclude=__pycache__", "-cf", new / "source.tar", *_SOURCES])

    download = "download", f"--python-version={PYTHON_VERSION}"
    for source in (old, new):
        must(["tar", "-C", source, "-xf", source / "source.tar"])
        must([*_PIP, "wheel", "--no-deps", "--wheel-dir", source, source])
        built = wheel(source.name)
        must([*_PIP, *download, "--only-binary=:all:", "-d", wheels, f"{built}[all]"])
        (wheels / built.name).unlink()  # A host gets it only from the playbook.
