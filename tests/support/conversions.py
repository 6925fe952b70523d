"""Conversions in which a few lines of Python replace the helper VMs. All other parts are real.

`python -m tests.support.conversions SCRIPT STEP WORDS...` runs `vmpool WORDS...` with such a script,
and stops its own process before STEP, which is one of the values of STEPS.
"""

import os
import shutil
import signal
import sys
from collections import Counter
from collections.abc import Callable
from io import BytesIO
from pathlib import Path
from textwrap import indent
from typing import Any, Final

import pytest

from vmpool.cli.app import main
from vmpool.client import transfers
from vmpool.client.disks import disks_of
from vmpool.client.installation import Installation, install_vms
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import BackgroundProgress
from vmpool.client.vm_record import vm_record
from vmpool.importing import guest_converter, overlays

needs_virt_v2v: Final = pytest.mark.skipif(
    not shutil.which("virt-v2v-in-place") or os.geteuid() != 0, reason="needs virt-v2v and root"
)
OLD: Final = b"o" * (1 << 20)
NEW: Final = b"n" * 512 + OLD[512:]
# The results of `state_of`.
UNCHANGED: Final = ("sata", ["old", "old"])
CONVERTED: Final = ("virtio", ["new", "new"])
# Like a guest's programs, this ignores errors. A partial cluster makes QEMU read the snapshot.
WRITE: Final = """
for path in overlays:
    subprocess.run(["qemu-io", "-c", "write -q -P 110 0 512", path])
report("info", "This guest has virtio drivers installed.")
"""
# Each step is the nth call of an API method or a function.
STEPS: Final = {
    "first clone": "Async.VDI.clone_for_conversion 1",
    "second clone": "Async.VDI.clone_for_conversion 2",
    "snapshot": "Async.VM.snapshot 1",
    "export": "VDI.get_nbd_info 1",
    "virt-v2v": "sandbox_command 1",
    "first upload": "_send 1",
    "between uploads": "task.create 2",
    "second upload": "_send 2",
    "swap": "Async.VM.complete_conversion 1",
}


def write_script(directory: Path, body: str = WRITE) -> Path:
    """Write a copy of guest_converter.py whose function `convert` runs `body`."""
    function = f"def convert(overlays, request):\n{indent(body, '    ')}\n    return 'linux'\n"
    text, script = Path(guest_converter.__file__).read_text(), directory / "converter.py"
    script.write_text(text.replace("if __name__", f"{function}if __name__"))
    script.chmod(0o644)
    return script


def use_script(patch: pytest.MonkeyPatch, script: Path) -> None:
    """Make the conversions of this process run a result of `write_script`."""
    patch.setattr(overlays, "SCRIPT", script)
    patch.setattr(overlays, "appliance_files", dict)


def create_guest(client: PoolClient, sr: str = "", **more: Any) -> str:
    """Create a VM in the state UNCHANGED. `more` are further fields of its `Installation`."""

    def fill(_task: str, vdis: list[str]) -> None:
        for vdi in vdis:
            transfers.upload(
                client, transfers.IMPORT_PATH, BytesIO(OLD), _ignore, size=len(OLD), vdi=vdi
            )

    new = Installation(
        record=vm_record(name="moved", base={"platform": {"disk_type": "sata"}}),
        disks=2 * [{"source": "upload", "virtual_size": len(OLD), "SR": sr}],
        upload=fill,
        **more,
    )
    return install_vms(client, BackgroundProgress(), new)[0]


def state_of(client: PoolClient, vm: str) -> tuple[str, list[str]]:
    """Return the VM's disk type, and for each writable disk whether its content is old or new."""
    contents = []
    for vdi in disks_of(client, vm, writable_only=True):
        transfers.receive(client, transfers.EXPORT_PATH, content := BytesIO(), _ignore, vdi=vdi)
        contents.append({OLD: "old", NEW: "new"}.get(content.getvalue(), "damaged"))
    return client.call("VM.get_platform", vm)["disk_type"], contents


def _ignore(_done: int, _total: int) -> None:
    pass


def before_step(patch: pytest.MonkeyPatch, step: str, action: Callable[[], object]) -> None:
    """Make this process call `action` once, before one of the values of STEPS."""
    counts = Counter[str]()

    def wrap(function: Callable[..., Any], name: str) -> Callable[..., Any]:
        def counting(*arguments: Any) -> Any:
            counts[key := arguments[1] if name == "call" else name] += 1
            if f"{key} {counts[key]}" == step:
                action()
            return function(*arguments)

        return counting

    for owner, name in ((PoolClient, "call"), (overlays, "sandbox_command"), (transfers, "_send")):
        patch.setattr(owner, name, wrap(getattr(owner, name), name))


if __name__ == "__main__":
    with pytest.MonkeyPatch.context() as patches:
        use_script(patches, Path(sys.argv.pop(1)))
        before_step(patches, sys.argv.pop(1), lambda: signal.raise_signal(signal.SIGSTOP))
        main()
