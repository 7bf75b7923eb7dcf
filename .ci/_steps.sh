# What .ci/run and .ci/release share: the tools of the tests, timed steps, and the closing table.
# They source it in the checkout's directory.
# shellcheck shell=bash

source scripts/_packages.sh

program=".ci/$(basename "$0")"
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
status=0 # every step runs, so that one run shows all failures, and nothing is left running

install_tools() {
    local tools=("${ci_tools[@]}")
    [[ "$(id -u)" != 0 ]] || tools+=("${ci_root_tools[@]}")
    provide "${tools[@]}" || echo "$program: continuing; the tests that need them are skipped" >&2
    command -v minio >/dev/null || provide_from_conda minio minio-server ||
        echo "$program: continuing; the tests that need MinIO are skipped" >&2
    provide_node || echo "$program: continuing; the tests that need Node.js are skipped" >&2
}

# Runs a command, and notes its wall time, the CPU time of the processes that it waited for, and its exit code.
# The subshell keeps the CPU time of background steps out of that figure.
step() (
    echo "$program: starting $*" >&2
    code=0
    timing="$work/timing.$BASHPID"
    TIMEFORMAT='%0R %0U %0S'
    { time "$@" 2>&3 || code=$?; } 3>&2 2>"$timing"
    read -r wall user system < <(tail -n 1 "$timing") # after a signal, a message of bash comes first
    printf '%s: %5d s wall, %5d s CPU, exit code %d: %s\n' "$program" "$wall" "$((user + system))" "$code" "$*" |
        tee -a "$work/steps" >&2
    exit "$code"
)

# A step that is not possible on this machine exits with 2 and is skipped.
optional_step() {
    step "$@" || { (($? == 2)) && echo "SKIPPED $1: it is not possible here; its output above says why"; }
}

# Prints the times of all steps, and what the output in $work/*.log reports as too costly or as skipped. Then it exits
# with $status.
finish() {
    cat "$work/steps"
    echo "$program: $((SECONDS / 60)) min $((SECONDS % 60)) s in total, exit code $status"
    if grep --text --no-filename '^TOO COSTLY' "$work"/*.log 2>/dev/null; then
        echo "$program: make these tests cheaper, or move them to the release tier; see Test in CONTRIBUTING.md"
    fi
    echo "$program: skipped for lack of a tool or a permission:"
    grep --text --no-filename '^SKIPPED' "$work"/*.log | sort -u || echo "nothing"
    exit "$status"
}
