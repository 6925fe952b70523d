#!/usr/bin/env bash
# Runs one suite of tests in parallel: run-tests.sh SUITE [PYTEST OPTION...]
#
#   quick   the static checks and the unit tests
#   test    all tests except the system tests
#   system  the system tests
#
# CI runs `test` and `system`. Linters, type checks, import rules and spelling are ordinary tests.
# The output ends with the slowest tests and pytest's summary line. Inherently slow tests are left
# to `make release-check`.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
shopt -s nullglob extglob

# Each list starts with the longest units of work, so that only short ones are left at the end and
# no worker is idle. A unit is a file, or a directory that tests/conftest.py groups together.
readonly QUICK=(tests/linters/test_linters.py tests/test_*.py tests/unit tests/golden tests/mutants)
readonly SYSTEM=(
    tests/e2e/test_!(first_hour|web_ui_dashboard|web_ui_forms|web_ui_tables).py tests/e2e/lab/test_!(demo).py
    tests/e2e/cluster/test_!(hosts).py tests/fuzz tests/sim/planted tests/integration/backup
    tests/integration/agent/test_watchdog*.py
    tests/e2e/sdk/test_@(cancelled_storage|coalescing|disk_transfers|largest_inputs).py
)
readonly FIRST=(
    tests/e2e/sdk tests/e2e/test_*.py tests/e2e/cluster tests/e2e/lab tests/linters tests/integration
    tests/sim tests/contract tests/property tests/test_*.py
)
readonly WORKERS_MAX=8
# A hang must not use up CI's 90 minutes. The timeout for a single test is in pyproject.toml.
readonly SUITE_TIMEOUT_S=3600

# Adds the paths of all tests that are not in SYSTEM to `selection`, so that each test is in exactly
# one of the two suites.
select_other_tests() {
    local path paths=("${FIRST[@]}")
    # The paths must not overlap, or pytest would reorder them.
    for path in tests/*/*/__init__.py tests/*/test_*.py tests/test_*.py; do
        path=${path%/__init__.py}
        [[ $path != tests/servers/* ]] || continue # only `make test-servers` runs them
        [[ " ${FIRST[*]} " == *" $path "* || " ${FIRST[*]} " == *" ${path%/*} "* ]] || paths+=("$path")
    done
    # --ignore applies only within the directories that are named.
    for path in "${paths[@]}"; do
        [[ " ${SYSTEM[*]} " == *" $path "* || " ${SYSTEM[*]} " == *" ${path%/*} "* ]] || selection+=("$path")
    done
    selection+=("${SYSTEM[@]/#/--ignore=}")
}

selection=()
case ${1:-} in
quick) selection=(-m "not nats and not nightly" "${QUICK[@]}") ;;
test) select_other_tests ;;
system) selection=("${SYSTEM[@]}") ;;
*)
    echo "usage: $0 quick|test|system [PYTEST OPTION...]" >&2
    exit 2
    ;;
esac
shift

# Most slow tests wait for other processes, so use more workers than CPUs. The tests of one file run
# in the same worker, because they share servers.
workers=$(($(nproc) * 2))
((workers <= WORKERS_MAX)) || workers=$WORKERS_MAX

# The tests start hundreds of Python processes. Without cached bytecode, each would compile all of
# vmpool again.
unset PYTHONDONTWRITEBYTECODE

# shellcheck source=deploy/test-directory.sh
. deploy/test-directory.sh
trap : INT # pytest also receives Ctrl-C; wait for it to exit
# Without --foreground, Ctrl-C would not reach pytest.
timeout --foreground --signal=INT --kill-after=60 "$SUITE_TIMEOUT_S" .venv/bin/python -m pytest \
    --numprocesses="$workers" --dist=loadfile --no-loadscope-reorder --basetemp="$TMPDIR/t" --durations=30 "$@" "${selection[@]}"
