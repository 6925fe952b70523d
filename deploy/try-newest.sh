#!/usr/bin/env bash
# Runs the tests of CI in a temporary clone, with the newest versions that pyproject.toml allows and
# the current nats-server of Debian testing. The lock files and the .venv of this directory are not
# changed.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

clone=$(mktemp --directory)
trap 'rm -rf "$clone"' EXIT
chmod 755 "$clone" # QEMU runs as another user
git clone --quiet . "$clone"
cd "$clone"

make lock UPGRADE=all
# An unsupported nats-server fails the run, but the newest Python packages are still tested.
status=0
make pin-nats-server || status=$?
# The tests' directory must not be nested in another temporary directory, because the paths of their
# sockets would exceed 107 bytes.
TMPDIR=/tmp make --keep-going test test-system
((status == 0)) || echo "the tests passed, but not with the newest nats-server: it could not be pinned"
exit "$status"
