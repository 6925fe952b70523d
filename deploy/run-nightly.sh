#!/usr/bin/env bash
# Runs the tests that are too slow for CI, as a series of steps. Run it every night.
#
# A failed step does not prevent the others from running. An interrupted run resumes at the same
# step, and a simulation at the same seed. Each step's summary line ends with the last line of its
# output. A step that skipped all its tests is reported as untried, not as passed. The exit code is
# the number of failed steps.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

readonly STATE_DIRECTORY=.vmpool/nightly
readonly PROGRESS=$STATE_DIRECTORY/done LOGS=$STATE_DIRECTORY/logs LEDGER=$STATE_DIRECTORY/seeds.jsonl
readonly SEEDS=${SEEDS:-50000}
readonly FAILURE_LINES=25

mkdir -p "$LOGS"
exec 9>"$STATE_DIRECTORY/lock"
flock --nonblock 9 || {
    echo "nightly: another run is in progress in $PWD" >&2
    exit 1
}

# The first line of the progress file is the first seed. It changes every night, but stays the same
# when a run is resumed.
[[ -s $PROGRESS ]] || {
    date +%Y%m%d000000 >"$PROGRESS"
    rm -f "$LEDGER"
}
# shellcheck source=deploy/test-directory.sh
. deploy/test-directory.sh
trap 'echo "nightly: interrupted; the next run resumes at this step" >&2; exit 130' INT TERM

readonly PYTEST=".venv/bin/python -m pytest -q --basetemp=$TMPDIR/t"
readonly WEB_UI_TESTS="tests/e2e/test_web_ui.py tests/e2e/test_web_ui_administration.py tests/e2e/test_web_ui_networks.py
    tests/e2e/cluster/test_web_ui_tasks.py"
SIM=".venv/bin/vmpool sim --seed $(head -n 1 "$PROGRESS") --seeds $SEEDS --resume $LEDGER"
# Each step is a name followed by a command.
STEPS=(
    "audit $PYTEST -W error:known tests/linters/test_known_vulnerabilities.py"
    "hypervisors $PYTEST -m nightly tests/contract"
    "pools $PYTEST -m nightly tests/e2e --ignore=tests/e2e/lab"
    "lab $PYTEST -m nightly tests/e2e/lab"
    "firefox env VMPOOL_BROWSER=firefox $PYTEST -m not(lab) $WEB_UI_TESTS"
    "webkit env VMPOOL_BROWSER=webkit $PYTEST -m not(lab) $WEB_UI_TESTS"
    "fuzz $PYTEST -m nightly tests/fuzz"
    "others $PYTEST -m nightly tests --ignore=tests/contract --ignore=tests/e2e --ignore=tests/fuzz"
    "newest deploy/try-newest.sh"
    "seeds env VMPOOL_SIM_SEEDS=200 nice $PYTEST tests/sim/test_simulation.py"
    "examples env HYPOTHESIS_PROFILE=nightly nice $PYTEST tests/sim/test_state_machine.py tests/property"
    "sites env HYPOTHESIS_PROFILE=nightly nice $PYTEST tests/sim/test_two_sites.py"
    "faults nice $SIM"
    "swarm nice $SIM --faults swarm"
)
# The steps above install machines with this machine's release. Repeat those tests with the other
# releases that the README lists, and with Debian testing.
local_release=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
for release in bookworm trixie testing; do
    [[ $release == "$local_release" ]] || STEPS+=("$release env VMPOOL_LAB_RELEASE=$release $PYTEST -m installed tests/e2e/lab")
done

echo "nightly: the output of each step is in $LOGS"
tail -n +2 "$PROGRESS"
for step in "${STEPS[@]}"; do
    name=${step%% *}
    ! grep --quiet "^$name " "$PROGRESS" || continue
    SECONDS=0 result=passed
    # shellcheck disable=SC2086 # split the command into words
    ${step#* } >"$LOGS/$name" 2>&1 </dev/null 9>&- || result=FAILED
    last_line=$(grep . "$LOGS/$name" | tail -n 1)
    # Show the end of a failed step's output. Otherwise, list the skipped tests with their reasons.
    if [[ $result == FAILED ]]; then tail -n "$FAILURE_LINES" "$LOGS/$name"; else grep '^SKIPPED' "$LOGS/$name" || true; fi
    [[ $result == FAILED || ! $last_line =~ ^[0-9]+\ skipped ]] || result=untried
    printf '%-11s %s %4d min at %s: %s\n' "$name" "$result" $((SECONDS / 60)) "$(git describe --always --dirty)" "$last_line" |
        tee -a "$PROGRESS"
done

failed=$(grep --count '^[a-z]* *FAILED' "$PROGRESS" || true)
mv "$PROGRESS" "$STATE_DIRECTORY/last"
exit "$failed"
