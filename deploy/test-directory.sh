# shellcheck shell=bash
# Source this file in scripts that run tests. It sets TMPDIR to a new directory for all test files.
# When the script exits, the labs, processes and files that the tests left behind are identified by
# that directory, and removed. The script may name an existing directory instead, in a variable
# that no user's environment has by accident.
TMPDIR=${vmpool_directory_to_remove:-$(mktemp --directory "${TMPDIR:-/tmp}/vmtest-XXXX")}
export TMPDIR

clean_up() {
    local data
    # The alias of a lab's bridge is the lab's data directory.
    for data in $(cat /sys/class/net/vmlab*/ifalias /dev/null 2>/dev/null); do
        [[ $data != "$TMPDIR"/* ]] || .venv/bin/vmpool lab down --data "$data" || true
    done
    pkill -KILL --full -- "$TMPDIR/" || true
    # A killed test leaves its machines mounted, and with them this machine's /dev.
    findmnt --list --noheadings --output TARGET | grep "^$TMPDIR/" | sort --reverse |
        xargs --no-run-if-empty --delimiter='\n' umount --lazy || true
    rm -rf --one-file-system "$TMPDIR"
}

trap clean_up EXIT
