"""Runs the real `vmpool` command as a child process.

Every run must exit with the code that the test expects, and must not print a traceback.
"""

import io
import json
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout
from pathlib import Path
from typing import Any, Final

from tests.support.cluster import RunningCluster
from tests.support.forked import run_forked
from tests.support.pool import RunningPool
from vmpool.cli.app import XE, translate_xe_arguments
from vmpool.machine.config.machine_files import CA_FILE

COMMAND_TIMEOUT_S: Final = 300.0


def argv(*words: str) -> list[str]:
    """Return the command line that runs `vmpool` with these arguments in a new interpreter."""
    return [sys.executable, "-m", "vmpool.cli.app", *words]


def environment(data: Path, **more: str) -> dict[str, str]:
    """Return an environment without inherited VMPOOL_ variables, for the pool in `data`.

    The time zone is UTC. `more` adds variables.
    """
    cleared = {key: value for key, value in os.environ.items() if not key.startswith("VMPOOL_")}
    return {**cleared, "VMPOOL_DATA": str(data), "TZ": "UTC", **more}


def reset_sigint() -> None:
    """Restore the default SIGINT handler in a child process.

    A shell's background jobs and their descendants ignore SIGINT.
    """
    signal.signal(signal.SIGINT, signal.SIG_DFL)


def run_vmpool(
    data: Path, *words: str, code: int | set[int] = 0, stdin: str = ""
) -> subprocess.CompletedProcess[str]:
    """Run one command with the data directory `data`, and with `stdin` as standard input.

    Assert that it exits with `code` (or one of them), prints no traceback, and with --json prints
    only JSON.
    """
    done = run_forked(
        list(words), stdin=stdin, environment=environment(data), timeout_s=COMMAND_TIMEOUT_S
    )
    codes = code if isinstance(code, set) else {code}
    assert done.returncode in codes, f"{words}: {done.returncode}\n{done.stdout}\n{done.stderr}"
    assert "Traceback" not in done.stderr
    if "--json" in words and not {"events", "enrol", "serve"} & {*words} and is_native(words):
        assert isinstance(json.loads(done.stdout), dict | list), "stdout is one JSON document"
    return done


def is_native(words: tuple[str, ...]) -> bool:
    """Return whether the arguments are a command that is not in xe syntax."""
    return XE not in translate_xe_arguments([*words])


def vmpool(
    pool: RunningPool,
    *words: str,
    code: int | set[int] = 0,
    stdin: str = "",
    data: Path | None = None,
) -> subprocess.CompletedProcess[str]:
    """Run one command against a local pool, as `run_vmpool` does."""
    return run_vmpool(data or pool.data, *words, code=code, stdin=stdin)


def cluster_options(cluster: RunningCluster) -> tuple[str, ...]:
    """Return the global options with which a command logs in at any master of a cluster."""
    servers = ",".join(f"https://{address}" for address in cluster.addresses.values())
    etc = cluster.config("master1").parent
    trusted = ("--ca-file", str(etc / CA_FILE.name))
    return "--server", servers, "--password-file", str(etc / "password"), *trusted


def vmpool_on(cluster: RunningCluster, *words: str, code: int = 0) -> str:
    """Run one command with all masters of a cluster as servers, and return its output.

    If `code` is not 0, the command must fail with it, and the result is its standard error.
    """
    done = run_vmpool(cluster.data, *cluster_options(cluster), *words, code=code)
    return done.stderr if code else done.stdout


def json_output(pool: RunningPool, *words: str) -> Any:
    """Run one command with --json, and return its parsed output."""
    return json.loads(vmpool(pool, *words, "--json").stdout)


def refusal(pool: RunningPool, *words: str, code: int = 1) -> str:
    """Run a command that must fail with `code`, and return its one-line error message."""
    lines = vmpool(pool, *words, code=code).stderr.splitlines()
    assert len(lines) == 1, lines
    return lines[0]


def create_vm(pool: RunningPool, name: str, *options: str) -> str:
    """Create a VM with 96 MiB of memory, and return its UUID."""
    return vmpool(pool, "vm", "create", name, "--memory", "96MiB", *options).stdout.strip()


@contextmanager
def xe_on(pool: RunningPool) -> Iterator[Callable[[str], str]]:
    """Yield a function that runs an `xe` command in this process and returns its output.

    The function takes the command line without the leading `xe`.
    """
    # Imported here, because most CLI tests do not need these modules in their own process.
    from vmpool.cli.xe import command
    from vmpool.client.pool_client import open_client
    from vmpool.client.settings import Target

    target = Target(
        servers=(pool.server,),
        user=pool.user,
        password=pool.password,
        ca_file="",
        is_insecure=False,
    )
    with open_client(target) as client:

        def run(line: str) -> str:
            verb, *words = shlex.split(line)
            with redirect_stdout(io.StringIO()) as printed:
                command.run(client, verb, words)
            return printed.getvalue().strip()

        yield run
