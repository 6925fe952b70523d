#!/usr/bin/env bash
# The demonstration that `make run` shows. A VM starts and migrates, its host stops responding, the
# VM fails over to another host, and the audit log explains what happened. The demonstration uses
# ordinary vmpool commands. The pool then runs until Ctrl-C.
#
# Tests can set DATA, LISTEN, POOL and HYPERVISOR (see `vmpool up --help`). With ONCE=1, the pool
# stops at the end of the demonstration.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# If .vmpool belongs to another user, for example after `sudo make run`, use a separate directory.
[[ ! -e .vmpool || -O .vmpool ]] || DATA=${DATA:-.vmpool-$(id -un)}
DATA=$(realpath -m "${DATA:-.vmpool}")
export PATH="$PWD/.venv/bin:$PATH" VMPOOL_DATA=$DATA
readonly DESTROY_TRIES_MAX=30
readonly READY=$DATA/demo-ready.json FAILOVER_TIMEOUT_S=120

heading() {
    printf '\n\e[1m%s\e[0m\n' "$*"
}

run() {
    printf '\e[32m$\e[0m %s\n' "$*"
    "$@"
}

signal_host2() {
    local process
    for process in /proc/[0-9]*; do
        ! grep -qsaF "$DATA/host2/etc/vmpool/agent.toml" "$process/cmdline" || kill "$1" "${process#/proc/}"
    done
}

stop() {
    signal_host2 -CONT || true # a frozen agent would delay the pool's shutdown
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

heading "Start a pool of three hosts with vmpool up"
rm -f "$READY"
setpriv --pdeathsig TERM vmpool up --hosts 3 --hypervisor "$HYPERVISOR" --data "$DATA" --listen "$LISTEN" \
    --pool "${POOL:-vmpool}" --ready-file "$READY" &
pool=$!
trap stop EXIT
trap 'exit 0' INT TERM
while [[ ! -e $READY ]]; do
    kill -0 "$pool" 2>/dev/null || exit 1 # vmpool up has printed the reason
    sleep 0.2
done
if vmpool vm show demo &>/dev/null; then # left over from an earlier run
    # High availability may restart the VM at any moment until a stop has succeeded.
    for ((try = 1; try <= DESTROY_TRIES_MAX; try++)); do
        vmpool vm stop demo --force &>/dev/null || true
        vmpool vm destroy demo 2>/dev/null && break
        sleep 1
    done
    ((try <= DESTROY_TRIES_MAX)) || vmpool vm destroy demo
fi

heading "Start a VM, and live-migrate it"
run vmpool vm create demo "${guest[@]}"
run vmpool vm start demo --on host1
run vmpool vm migrate demo --to host2

heading "Protect the VM. This demo sets the shortest HA timeout, 10 s; the default is 60 s"
run vmpool ha enable --tolerate 1 --timeout 10
run vmpool vm protect demo

heading "host2 stops responding. After 24 s the VM has certainly stopped there, and restarts elsewhere"
signal_host2 -STOP
SECONDS=0
until FORCE_COLOR='' vmpool vm list | grep -q 'demo .*Running .*host[13]'; do
    ((SECONDS < FAILOVER_TIMEOUT_S)) || exit 1
    sleep 0.5
done
run vmpool vm list

heading "host2 responds again. The audit log shows who did what, and why"
signal_host2 -CONT
run vmpool audit --vm demo

[[ -z ${ONCE:-} ]] || exit 0
heading "The pool runs until Ctrl-C. Try: .venv/bin/vmpool --data $DATA status"
wait "$pool"
