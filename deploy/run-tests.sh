#!/usr/bin/env bash
# Runs one suite of tests in parallel: run-tests.sh SUITE [PYTEST OPTION...]
#
#   quick   the static checks and the unit tests
#   test    also one test each with a real NATS server, libvirt, migration, failover and browser
#   system  all other tests
#
# CI runs `test` and `system`. Linters, type checks, import rules and spelling are ordinary tests.
# The output ends with the slowest tests and pytest's summary line. Inherently slow tests are left
# to `make test-slow` and `make release-check`.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
shopt -s nullglob extglob

# Each list starts with the longest units of work, so that only short ones are left at the end and
# no worker is idle. A unit is a file, or a directory that tests/conftest.py groups together.
readonly QUICK=(tests/linters/test_linters.py tests/test_*.py tests/golden tests/mutants tests/unit)
# The first test is `make run` on real hosts, which requires root. The others do not.
readonly REAL=(
    tests/e2e/lab/test_demo.py::test_the_demonstration_on_real_hosts
    tests/e2e/cluster/test_hosts.py::test_protected_vms_run_elsewhere_and_a_host_that_returns_keeps_no_copy
    tests/e2e/test_web_ui.py::test_a_vm_is_migrated_and_shut_down_by_dragging_it
    tests/contract/test_hypervisor_contract.py::test_a_started_domain_is_in_the_inventory_as_the_answer_said
    tests/integration/nats/test_nats_bus.py::test_the_log_keeps_what_it_acknowledged_when_the_server_is_killed
)
# The groups that share a pool mostly wait, so tests that only compute run beside them. The property
# tests are last, because they keep the CPUs busy even when some workers have finished.
readonly SYSTEM=(
    tests/e2e/operation_matrix
    tests/e2e/test_*.py tests/e2e/sdk tests/e2e/cluster tests/fuzz tests/sim tests/e2e/lab
    tests/linters/test_!(linters).py tests/contract tests/integration tests/property
)
readonly WORKERS_MAX=8
# A hang must not use up CI's 90 minutes. The timeout for a single test is in pyproject.toml.
readonly SUITE_TIMEOUT_S=4500

# Selects SYSTEM without REAL, and the tests that no list has, so that each is in exactly one suite.
select_system_tests() {
    local path listed=" ${QUICK[*]} ${SYSTEM[*]} tests/servers " # `make test-servers` runs those
    selection=("${SYSTEM[@]}")
    # The paths must not overlap, or pytest would reorder them.
    for path in tests/*/*/__init__.py tests/*/test_*.py; do
        path=${path%/__init__.py}
        [[ $listed == *" $path "* || $listed == *" ${path%/*} "* ]] || selection+=("$path")
    done
    selection+=("${REAL[@]/#/--deselect=}")
}

# Most slow tests wait for other processes, so use more workers than CPUs. Unit tests do not wait,
# and each worker collects all of them. The tests of one file run in the same worker, because they
# share servers.
workers=$(($(nproc) + 1))
case ${1:-} in
quick) selection=("${QUICK[@]}") ;;
test) selection=("${QUICK[0]}" "${REAL[@]}" "${QUICK[@]:1}") ;;
system)
    select_system_tests
    workers=$(($(nproc) * 2))
    ;;
*)
    echo "usage: $0 quick|test|system [PYTEST OPTION...]" >&2
    exit 2
    ;;
esac
shift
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
