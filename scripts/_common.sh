# Sourced by every script except setup:  source "$(dirname "${BASH_SOURCE[0]}")/_common.sh"
#
# Sets strict mode and `root` (the checkout), puts an up-to-date .venv first in PATH, and changes to the
# checkout. So each script works from any directory. A script that needs less than the extra `dev` sets `setup_extra` first.
# shellcheck shell=bash
set -euo pipefail
unset CDPATH # or cd may choose another directory, and prints its name

root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd -P)"
unset PYTHONDONTWRITEBYTECODE # or each process would compile the package again
"$root/scripts/setup" "${setup_extra:-dev}"
unset PYTHON # .venv now has that interpreter, and the name may mean another one in the new PATH and directory
export PATH="$root/.venv/bin:$PATH"
cd "$root"
