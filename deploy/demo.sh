#!/usr/bin/env bash
# The demonstration that `make run` shows. A VM starts, and the leading master is killed while the VM
# migrates. The VM's host then stops responding, the VM fails over to another host, and the audit log
# explains what happened. The demonstration uses ordinary vmpool commands. The pool then runs until
# Ctrl-C.
#
# Tests can set DATA, LISTEN, POOL and HYPERVISOR (see `vmpool up --help`). With ONCE=1, the pool
# stops at the end of the demonstration.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# If .vmpool belongs to another user, for example after `sudo make run`, use a separate directory.
[[ ! -e .vmpool || -O .vmpool ]] || DATA=${DATA:-.vmpool-$(id -un)}
DATA=$(realpath -m "${DATA:-.vmpool}")
export PATH="$PWD/.venv/bin:$PATH" VMPOOL_DATA=$DATA
readonly TRIES_MAX=30
readonly READY=$DATA/demo-ready.json WAIT_TIMEOUT_S=120

heading() {
    printf '\n\e[1m%s\e[0m\n' "$*"
}

run() {
    printf '\e[32m$\e[0m %s\n' "$*"
    "$@"
}

# Sends the signal $1 to the service $3 (agent or master) of the machine $2.
signal() {
    local file
    # The pattern is not an argument, because grep would find itself.
    for file in $(grep -lsaFf - /proc/[0-9]*/cmdline <<<"$DATA/$2/etc/vmpool/$3.toml"); do
        kill "$1" "${file//[^0-9]/}" 2>/dev/null || true
    done
}

# Repeats the command $2... until a line of its output matches the regular expression $1.
wait_for() {
    local pattern=$1 output
    shift
    SECONDS=0
    until output=$(FORCE_COLOR='' "$@" 2>&1) && grep -q "$pattern" <<<"$output"; do
        if ((SECONDS >= WAIT_TIMEOUT_S)); then
            printf '%s\ndemo: `%s` did not show "%s" within %s s\n' "$output" "$*" "$pattern" "$SECONDS" >&2
            exit 1
        fi
        sleep 0.5
    done
}

# A migration can be over within milliseconds. The agent of the VM's host is therefore frozen from before
# the request until the leader is dead, so that only the next leader can complete the migration.
kill_leader_during_migration() {
    local leader
    signal -STOP host1 agent
    run vmpool vm migrate demo --to host2 --no-wait
    leader=$(sed -n 's/.*"pid": \([0-9]*\).*/\1/p' "$DATA/leader.json")
    run kill -KILL "$leader"
    signal -CONT host1 agent
}

stop() {
    # A frozen agent would delay the pool's shutdown.
    signal -CONT host1 agent
    signal -CONT host2 agent
    kill "$pool" 2>/dev/null || true
    wait "$pool" || true
}

mkdir -p -m 700 "$DATA"
guest=(--memory 96MiB --vcpus 1)
if [[ ${HYPERVISOR:=lab} == lab ]] && kernel=$(python -m deploy.lab.guest 2>&1); then
    install -D "$kernel" "$DATA/lab/shared/kernel/demo"
    guest+=(--kernel "$DATA/lab/shared/kernel/demo")
elif [[ $HYPERVISOR == lab ]]; then
    heading "The hosts are simulated, without real guests. $kernel"
    HYPERVISOR=simulated
fi
if [[ -z ${LISTEN:-} ]]; then
    LISTEN=127.0.0.1:8080
    ! (: </dev/tcp/127.0.0.1/8080) 2>/dev/null || LISTEN=127.0.0.1:0 # port 8080 is in use
fi

heading "Start a pool of three hosts and three masters with vmpool up"
rm -f "$READY"
setpriv --pdeathsig TERM vmpool up --hosts 3 --masters 3 --hypervisor "$HYPERVISOR" --data "$DATA" \
    --listen "$LISTEN" --pool "${POOL:-vmpool}" --ready-file "$READY" &
pool=$!
trap stop EXIT
trap 'exit 0' INT TERM
while [[ ! -e $READY ]]; do
    kill -0 "$pool" 2>/dev/null || exit 1 # vmpool up has printed the reason
    sleep 0.2
done
if vmpool vm show demo &>/dev/null; then # left over from an earlier run
    # High availability may restart the VM at any moment until a stop has succeeded.
    for ((try = 1; try <= TRIES_MAX; try++)); do
        vmpool vm stop demo --force &>/dev/null || true
        vmpool vm destroy demo 2>/dev/null && break
        sleep 1
    done
    ((try <= TRIES_MAX)) || vmpool vm destroy demo
fi

heading "Start a VM"
run vmpool vm create demo "${guest[@]}"
run vmpool vm start demo --on host1

heading "Live-migrate the VM, and kill the leading master in the middle of the migration"
run vmpool master list
since=$(date --utc +%FT%T.%3NZ)
kill_leader_during_migration

heading "A new leader reads the migration from the event log, and completes it"
wait_for 'demo .*Running .*host2' vmpool vm list
run vmpool master list
run vmpool audit --since "$since" --steps

heading "Protect the VM. This demo sets the shortest HA timeout, 10 s; the default is 60 s"
run vmpool ha enable --tolerate 1 --timeout 10
run vmpool vm protect demo

heading "host2 stops responding. After 24 s the VM has certainly stopped there, and restarts elsewhere"
signal -STOP host2 agent
wait_for 'demo .*Running .*host[13]' vmpool vm list
run vmpool vm list

heading "host2 responds again. The audit log shows who did what, and why"
signal -CONT host2 agent
run vmpool audit --vm demo

[[ -z ${ONCE:-} ]] || exit 0
heading "The pool runs until Ctrl-C. Try: .venv/bin/vmpool --data $DATA status"
wait "$pool"
