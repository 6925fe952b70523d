#!/usr/bin/env bash
# What `make run` shows: a VM starts and migrates, its host stops responding, it runs again elsewhere, and the log says who did
# what. All of it are commands that anybody can type. The pool then runs until Ctrl-C.
#
# For tests: DATA, LISTEN, POOL and HYPERVISOR, as in `vmpool up --help`; with ONCE=1 the pool ends with the story.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# What somebody else has left there, as by `sudo make run`, is theirs.
[[ ! -e .vmpool || -O .vmpool ]] || DATA=${DATA:-.vmpool-$(id -un)}
DATA=$(realpath -m "${DATA:-.vmpool}")
export PATH="$PWD/.venv/bin:$PATH" VMPOOL_DATA=$DATA
readonly DESTROY_TRIES_MAX=30
readonly READY=$DATA/demo-ready.json RESTART_S_MAX=120

say() {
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
    signal_host2 -CONT || true # frozen, it would hold up the end of the pool
    kill "$pool" 2>/dev/null || true
    wait "$pool" || true
}

mkdir -p -m 700 "$DATA"
guest=(--memory 96MiB --vcpus 1)
if [[ ${HYPERVISOR:=lab} == lab ]] && kernel=$(python -m deploy.lab.guest 2>&1); then
    install -D "$kernel" "$DATA/lab/shared/kernel/demo"
    guest+=(--kernel "$DATA/lab/shared/kernel/demo")
elif [[ $HYPERVISOR == lab ]]; then
    say "The hosts are simulated, without real guests. $kernel"
    HYPERVISOR=simulated
fi
if [[ -z ${LISTEN:-} ]]; then
    LISTEN=127.0.0.1:8080
    ! (: </dev/tcp/127.0.0.1/8080) 2>/dev/null || LISTEN=127.0.0.1:0 # taken
fi

say "A pool of three hosts: vmpool up"
rm -f "$READY"
setpriv --pdeathsig TERM vmpool up --hosts 3 --hypervisor "$HYPERVISOR" --data "$DATA" --listen "$LISTEN" \
    --pool "${POOL:-vmpool}" --ready-file "$READY" &
pool=$!
trap stop EXIT
trap 'exit 0' INT TERM
while [[ ! -e $READY ]]; do
    kill -0 "$pool" 2>/dev/null || exit 1 # it has said why
    sleep 0.2
done
if vmpool vm show demo &>/dev/null; then # of an earlier run
    # High availability may restart it at any moment until a stop has succeeded.
    for ((try = 1; try <= DESTROY_TRIES_MAX; try++)); do
        vmpool vm stop demo --force &>/dev/null || true
        vmpool vm destroy demo 2>/dev/null && break
        sleep 1
    done
    ((try <= DESTROY_TRIES_MAX)) || vmpool vm destroy demo
fi

say "A VM starts, and migrates while it runs"
run vmpool vm create demo "${guest[@]}"
run vmpool vm start demo --on host1
run vmpool vm migrate demo --to host2

say "Protect the VM. This demo sets the shortest HA timeout, 10 s; the default is 60 s"
run vmpool pool enable-ha --tolerate 1 --timeout 10
run vmpool vm protect demo

say "host2 stops responding. After 24 s the VM has certainly stopped there, and restarts elsewhere"
signal_host2 -STOP
SECONDS=0
until FORCE_COLOR='' vmpool vm list | grep -q 'demo .*Running .*host[13]'; do
    ((SECONDS < RESTART_S_MAX)) || exit 1
    sleep 0.5
done
run vmpool vm list

say "host2 responds again, and the log says who did what, and why"
signal_host2 -CONT
run vmpool audit --vm demo

[[ -z ${ONCE:-} ]] || exit 0
say "The pool runs until Ctrl-C. Try: .venv/bin/vmpool --data $DATA status"
wait "$pool"
