"""Code that escapes from the helper VM of a file restore reaches nothing of the machine."""

import json
import os
import socket
import subprocess
from pathlib import Path
from typing import Final

import pytest

from shared.hardware.host_facts import TCG, AcceleratorReason, Virtualization
from tests.support.linux.small_guest import require_sandbox
from vmpool.backup.file_restore import sandbox
from vmpool.backup.file_restore.sandbox import SCRATCH_BYTES_MAX, sandbox_command
from vmpool.client.errors import OperationError

ATTACKER: Final = """
import json, os, socket, sys

def succeeds(action):
    try:
        action()
    except OSError:
        return False
    return True

port, secret, parent = sys.argv[1:]
writable = [d for d in ("/", "/usr", "/etc", "/dev", "/dev/shm", "/tmp") if os.access(d, os.W_OK)]
scratch = os.statvfs("/tmp")
json.dump({
    "is root": 0 in (os.geteuid(), os.getegid(), *os.getgroups()),
    "reads a public file": succeeds(lambda: open(secret)),
    "reads its own file": succeeds(lambda: open("/given/file")),
    "changes its own file": succeeds(lambda: open("/given/file", "w")),
    "connects": succeeds(lambda: socket.create_connection(("127.0.0.1", int(port)))),
    "sees its parent": os.path.exists(f"/proc/{parent}/cmdline") and int(parent) > 2,
    "has the secret": "AWS_SECRET_ACCESS_KEY" in os.environ,
    "writable": writable,
    "scratch": scratch.f_blocks * scratch.f_frsize,
}, sys.stdout)
"""


def test_the_sandbox_hides_files_networks_processes_and_secrets(tmp_path: Path) -> None:
    require_sandbox()
    given = tmp_path / "given"
    given.touch()
    given.chmod(0o666)
    with socket.create_server(("127.0.0.1", 0)) as server:
        arguments = (str(server.getsockname()[1]), "/etc/passwd", str(os.getpid()))
        output = subprocess.check_output(
            sandbox_command(
                ("/usr/bin/python3", "-c", ATTACKER, *arguments), {"/given/file": given}
            ),
            env=os.environ | {"AWS_SECRET_ACCESS_KEY": "secret"},
        )
    assert json.loads(output) == {
        "is root": False,
        "reads a public file": False,
        "reads its own file": True,
        "changes its own file": False,
        "connects": False,
        "sees its parent": False,
        "has the secret": False,
        "writable": ["/tmp"],
        "scratch": SCRATCH_BYTES_MAX,
    }


@pytest.mark.parametrize(
    "emulation", [None, Virtualization(accelerator=TCG, reason=AcceleratorReason.NO_CPU_SUPPORT)]
)
def test_a_helper_vm_gets_kvm_only_with_hardware_support(
    emulation: Virtualization | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    require_sandbox()
    monkeypatch.setattr(sandbox, "check_hardware_support", lambda: emulation)
    assert ("/dev/kvm" in sandbox_command(("true",), {})) == (emulation is None)


def test_no_helper_vm_starts_without_the_sandbox(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    with pytest.raises(OperationError, match="Install the packages python3-guestfs and bubblewrap"):
        sandbox_command(("true",), {})


def test_the_error_names_a_system_that_forbids_namespaces(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "bwrap").write_text("#!/bin/sh\necho bwrap: Operation not permitted >&2; exit 1")
    (tmp_path / "bwrap").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(OperationError, match=r"Operation not permitted.*unprivileged container"):
        sandbox_command(("true",), {})
