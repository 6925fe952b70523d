# shellcheck shell=bash
# Source this file in scripts that run tests. It sets TMPDIR to a new directory for all test files.
# When the script exits, the labs, processes and files that the tests left behind are identified by
# that directory, and removed. The script may name an existing directory instead, in a variable
# that no user's environment has by accident.
TMPDIR=${vmpool_directory_to_remove:-$(mktemp --directory "${TMPDIR:-/tmp}/vmtest-XXXX")}
export TMPDIR

# Removes the lab network with the bridge $1 (deploy/lab/network.py), and kills its hosts' processes.
remove_network() {
    local netns
    for netns in $(ip -oneline link | sed -n "s/^[0-9]*: $1h.* link-netns \([^ \\]*\).*/\1/p"); do
        ip netns pids "$netns" | xargs --no-run-if-empty kill -KILL || true
        ip netns delete "$netns"
    done
    ip rule delete to "10.77.${1#vmlab}.0/24" prohibit
    ip link delete "$1"
}

clean_up() {
    local bridge data
    for bridge in /sys/class/net/vmlab*; do
        # The alias of a lab's bridge is the lab's data directory.
        data=$(cat "$bridge/ifalias" 2>/dev/null) && [[ $data == "$TMPDIR"/* ]] || continue
        # Installed machines use such a network too, but have no lab.
        .venv/bin/vmpool lab down --data "$data" 2>/dev/null || remove_network "${bridge##*/}" || true
    done
    pkill -KILL --full -- "$TMPDIR/" || true
    # A killed test leaves its machines mounted, and with them this machine's /dev.
    findmnt --list --noheadings --output TARGET | grep "^$TMPDIR/" | sort --reverse |
        xargs --no-run-if-empty --delimiter='\n' umount --lazy || true
    rm -rf --one-file-system "$TMPDIR"
}

trap clean_up EXIT
