#!/usr/bin/env bash
# What takes too long for `make test`, step by step, for a machine that does so each night.
#
# A step that fails keeps no other from running. A run that was broken off goes on with the step where it was, a simulation
# with the seed. Each step's line ends with what it said last; the exit code is the number of steps that failed. One that
# skipped all its tests is called untried, not passed.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

readonly NIGHT=.vmpool/nightly
readonly DONE=$NIGHT/done LOGS=$NIGHT/logs LEDGER=$NIGHT/seeds.jsonl
readonly SEEDS=${SEEDS:-50000}
readonly TOLD_LINES=25

mkdir -p "$LOGS"
exec 9>"$NIGHT/lock"
flock --nonblock 9 || {
    echo "nightly: another run is under way in $PWD" >&2
    exit 1
}

# Its first line is the first seed: other ones each night, and the same where a night's run goes on.
[[ -s $DONE ]] || {
    date +%Y%m%d000000 >"$DONE"
    rm -f "$LEDGER"
}
# shellcheck source=deploy/test-folder.sh
. deploy/test-folder.sh
trap 'echo "nightly: broken off; the next run goes on here" >&2; exit 130' INT TERM

readonly PYTEST=".venv/bin/python -m pytest -q --basetemp=$TMPDIR/t"
readonly PAGE="tests/e2e/test_page.py tests/e2e/test_page_administration.py tests/e2e/test_page_networks.py
    tests/e2e/cluster/test_page_tasks.py"
SIM=".venv/bin/vmpool sim --seed $(head -n 1 "$DONE") --seeds $SEEDS --resume $LEDGER"
# A name and a command each.
STEPS=(
    "audit $PYTEST -W error:known tests/linters/test_known_vulnerabilities.py"
    "hypervisors $PYTEST -m nightly tests/contract"
    "pools $PYTEST -m nightly tests/e2e --ignore=tests/e2e/lab"
    "lab $PYTEST -m nightly tests/e2e/lab"
    "firefox env VMPOOL_BROWSER=firefox $PYTEST -m not(lab) $PAGE"
    "webkit env VMPOOL_BROWSER=webkit $PYTEST -m not(lab) $PAGE"
    "fuzz $PYTEST -m nightly tests/fuzz"
    "others $PYTEST -m nightly tests --ignore=tests/contract --ignore=tests/e2e --ignore=tests/fuzz"
    "newest deploy/try-newest.sh"
    "seeds env VMPOOL_SIM_SEEDS=200 nice $PYTEST tests/sim/test_simulation.py"
    "examples env HYPOTHESIS_PROFILE=nightly nice $PYTEST tests/sim/test_state_machine.py tests/property"
    "sites env HYPOTHESIS_PROFILE=nightly nice $PYTEST tests/sim/test_two_sites.py"
    "faults nice $SIM"
    "swarm nice $SIM --faults swarm"
)
# Installed machines have this one's release, and then each other that the README names, and the next.
own=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
for release in bookworm trixie testing; do
    [[ $release == "$own" ]] || STEPS+=("$release env VMPOOL_LAB_RELEASE=$release $PYTEST -m installed tests/e2e/lab")
done

echo "nightly: what each step says is in $LOGS"
tail -n +2 "$DONE"
for step in "${STEPS[@]}"; do
    name=${step%% *}
    ! grep --quiet "^$name " "$DONE" || continue
    SECONDS=0 result=passed
    # shellcheck disable=SC2086 # a command and its words
    ${step#* } >"$LOGS/$name" 2>&1 </dev/null 9>&- || result=FAILED
    said=$(grep . "$LOGS/$name" | tail -n 1)
    # Else what this machine lacks, and is not tried for that reason.
    if [[ $result == FAILED ]]; then tail -n "$TOLD_LINES" "$LOGS/$name"; else grep '^SKIPPED' "$LOGS/$name" || true; fi
    [[ $result == FAILED || ! $said =~ ^[0-9]+\ skipped ]] || result=untried
    printf '%-11s %s %4d min at %s: %s\n' "$name" "$result" $((SECONDS / 60)) "$(git describe --always --dirty)" "$said" |
        tee -a "$DONE"
done

failed=$(grep --count '^[a-z]* *FAILED' "$DONE" || true)
mv "$DONE" "$NIGHT/last"
exit "$failed"
