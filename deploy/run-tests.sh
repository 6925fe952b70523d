#!/usr/bin/env bash
# All that CI runs, several tests at a time: linters, types, imports and spelling are tests like the others. Ends with the
# slowest tests and pytest's closing line. What takes long by nature is left to `make nightly`.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
shopt -s nullglob

# Those first that take longest in one worker, which is a file or, by tests/conftest.py, a folder: at the end only quick ones
# are left, and no worker waits for another.
readonly FIRST=(
    tests/e2e/test_*.py tests/e2e/cluster tests/e2e/lab tests/e2e/sdk tests/linters tests/fuzz tests/integration
    tests/sim tests/contract tests/property tests/test_*.py
)
readonly WORKERS_MAX=8
readonly TESTS_S_MAX=3600 # a hang must not eat CI's 90 minutes; the limit of one test stands in pyproject.toml

# Paths must not overlap: pytest then puts them in an order of its own.
paths=("${FIRST[@]}")
for path in tests/*/*/__init__.py tests/*/test_*.py tests/test_*.py; do
    path=${path%/__init__.py}
    [[ " ${FIRST[*]} " == *" $path "* || " ${FIRST[*]} " == *" ${path%/*} "* ]] || paths+=("$path")
done

# Most tests that are slow wait for other programs, so there are more workers than processors. The tests of one file stay
# together, for they share servers.
workers=$(($(nproc) * 2))
((workers <= WORKERS_MAX)) || workers=$WORKERS_MAX

# The tests start hundreds of Python processes: without byte code each would compile all of vmpool anew.
unset PYTHONDONTWRITEBYTECODE

# shellcheck source=deploy/test-folder.sh
. deploy/test-folder.sh
trap : INT # after pytest, which hears it too
# In the foreground, or Ctrl-C would not reach it.
timeout --foreground --signal=INT --kill-after=60 "$TESTS_S_MAX" .venv/bin/python -m pytest \
    --numprocesses="$workers" --dist=loadfile --no-loadscope-reorder --basetemp="$TMPDIR/t" --durations=30 "$@" "${paths[@]}"
