# What the control plane and the workers share.
# shellcheck shell=bash disable=SC2034
set -euo pipefail

gates=--feature-gates=KubeletInUserNamespace=true

# Gives the machine its name, its own /run, and its own /var below the working directory. Of the kernel's settings, only
# those of its network namespace stay writable.
boot() {
    local directory
    if (($$ != 1)) || [[ -n $(ip route) ]]; then
        echo "$0 must run in its own namespaces; use scripts/campaign kubernetes --real" >&2
        exit 2
    fi
    mount --bind /proc/sys /proc/sys
    mount --bind /proc/sys/net /proc/sys/net
    mount -o remount,bind,ro /proc/sys
    [[ ! -w /proc/sys/vm/overcommit_memory ]] || { echo "$0: the kernel's settings are still writable" >&2 && exit 2; }
    for directory in lib log tmp; do
        mkdir -p "machines/$1/$directory"
        mount --bind "machines/$1/$directory" "/var/$directory"
    done
    mount -t tmpfs run /run
    hostname "$1"
    ip link set lo up
    echo 1 >/proc/sys/net/ipv4/ip_forward
}

start() { "$@" >"/var/log/$1.log" 2>&1 & }

retry() {
    local deadline=$((SECONDS + 600))
    while ((SECONDS < deadline)); do
        "$@" >/dev/null 2>&1 && return
        sleep 1
    done
    "$@"
}
