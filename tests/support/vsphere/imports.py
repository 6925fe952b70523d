"""Runs `vmpool vmware` against the test server, and compares the result with the original.

As a program, this module takes SCRIPT STEP WORDS..., and runs `vmpool WORDS...` with a stand-in for
virt-v2v (conversions.py). It stops its own process before STEP, such as "VM.clone 1". That is the
nth call of a method in the pool or on VMware, or of `save` or `_send`.
"""

import json
import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest
from pyVmomi import SoapAdapter

from shared.xenapi.vm_keys import VMWARE_SOURCE
from tests.support import conversions
from tests.support.cli import environment, reset_sigint, run_vmpool
from tests.support.vsphere.server import DATASTORE, PASSWORD, Vsphere
from vmpool.cli.app import main
from vmpool.client import transfers
from vmpool.client.disks import disks_of
from vmpool.client.interfaces import default_network
from vmpool.client.pool_client import PoolClient
from vmpool.importing.vmware.plan import StateFile

# The second size is no multiple of a qcow2 cluster.
DISK_SIZES: Final = (8 << 20, (5 << 20) + 1024)


@dataclass
class Importer:
    """A user with a plan in `directory`. `data` and the global `options` select the pool."""

    server: Vsphere
    client: PoolClient
    directory: Path
    data: Path
    options: Sequence[str] = ()

    @property
    def path(self) -> Path:
        return self.directory / "vmware.toml"

    def plan(self, *words: str, reader: str = "curl", converts: bool = False) -> Any:
        """Write a plan for "web" and any further matches, and return the findings by name."""
        (secret := self.directory / "password").write_text(PASSWORD)
        network = default_network(self.client) or "none"
        words += ("--match", "web", "--output", str(self.path), "--force", "--json")
        words += ("--fingerprint", self.server.fingerprint, "--vmware-password-file", str(secret))
        words += ("--network", f"VM Network={network}", "--network", f"DC0_DVPG0={network}")
        words += ("--mount", f"{DATASTORE}={self.server.folder}") if reader == "file" else ()
        done = run_vmpool(self.data, *self.options, "vmware", "plan", self.server.address, *words)
        self.edit("convert = true", f"convert = {str(converts).lower()}")
        return {x["name"]: x for x in json.loads(done.stdout)["vms"]}

    def edit(self, old: str, new: str) -> None:
        """Replace a text in the plan."""
        self.path.write_text(self.path.read_text().replace(old, new))

    def words(self, command: str, *more: str) -> list[str]:
        """Return the arguments of a confirmed command."""
        return [
            *self.options,
            "vmware",
            command,
            str(self.path),
            *more,
            *(["--yes"] if command != "test" else []),
        ]

    def run(self, command: str, *more: str) -> Any:
        """Run a command that must succeed, and return the result for its first VM."""
        return json.loads(run_vmpool(self.data, *self.words(command, *more, "--json")).stdout)[0]

    def fail(self, command: str, *more: str) -> str:
        """Run a command that must fail, and return its messages."""
        return run_vmpool(self.data, *self.words(command, *more), code=1).stderr

    @contextmanager
    def spawn(
        self, command: str, step: str = "", body: str = conversions.WRITE
    ) -> Iterator[subprocess.Popen[bytes]]:
        """Start a command whose conversion runs `body`. With a `step`, wait until it stops there."""
        script = str(conversions.write_script(self.directory, body))
        argv = [sys.executable, "-m", __name__, script, step, *self.words(command)]
        with subprocess.Popen(argv, env=environment(self.data), preexec_fn=reset_sigint) as process:
            try:
                assert not step or os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1]), step
                yield process
            finally:
                process.kill()

    def vms(self, name: str = "web") -> list[dict[str, Any]]:
        """Return the records of the pool's VMs from an original, oldest first, each with its `ref`."""
        uuid = self.server.send(name)["InstanceUuid"]
        return [
            {**x, "ref": ref}
            for ref, x in self.client.call("VM.get_all_records").items()
            if x["other_config"].get(VMWARE_SOURCE, "").startswith(uuid) and not x["is_a_snapshot"]
        ]

    def has_content(self, vm: str, images: Sequence[Path]) -> bool:
        """Return whether the disks of a VM equal these raw images."""
        export, codes = self.directory / "export.qcow2", []
        for vdi, image in zip(disks_of(self.client, vm), images, strict=True):
            transfers.download(
                self.client, transfers.EXPORT_PATH, export, lambda *_: None, vdi=vdi, format="qcow2"
            )
            codes.append(subprocess.call(["qemu-img", "compare", "-F", "raw", export, image]))
        return not any(codes)

    def assert_arrived(self, name: str = "web") -> None:
        """Assert that only the new VM runs, with the original's data and address. Then stop it."""
        original = self.server.send(name)
        (vm,) = (x for x in self.vms(name) if x["power_state"] == "Running")
        assert (original["IsRunning"], original["Snapshots"]) == (False, [])
        assert (vm["blocked_operations"], len(vm["snapshots"])) == ({}, 1)
        vif = self.client.call("VIF.get_record", *vm["VIFs"])
        assert (vif["MAC"], vif["disconnected"]) == (original["Mac"], False)
        self.client.call("VM.hard_shutdown", vm["ref"])
        assert self.has_content(vm["ref"], self.server.images[name])

    def assert_original_in_service(self) -> None:
        """Assert that the original runs as before, and that no copy of it can start."""
        original = self.server.send()
        assert (original["IsRunning"], original["Connects"], original["Snapshots"]) == (
            True,
            True,
            [],
        )
        self.assert_only_one_can_run()

    def assert_only_one_can_run(self) -> None:
        """Assert that every copy is blocked, unless the original is off and disconnected."""
        original = self.server.send()
        for vm in self.vms() if original["IsRunning"] or original["Connects"] else ():
            assert vm["power_state"] == "Halted"
            assert {"start", "start_on"} <= vm["blocked_operations"].keys()


def _stop_before(patch: pytest.MonkeyPatch, step: str) -> None:
    counts = Counter[str]()

    def wrap(owner: object, name: str, key_of: Callable[[Any], str]) -> None:
        function = getattr(owner, name)

        def counting(*arguments: Any) -> Any:
            counts[key := key_of(arguments)] += 1
            if f"{key} {counts[key]}" == step:
                signal.raise_signal(signal.SIGSTOP)
            return function(*arguments)

        patch.setattr(owner, name, counting)

    wrap(PoolClient, "call", lambda x: x[1].removeprefix("Async."))
    wrap(SoapAdapter.SoapStubAdapter, "InvokeMethod", lambda x: x[2].wsdlName.removesuffix("_Task"))
    wrap(StateFile, "save", lambda _: "save")
    wrap(transfers, "_send", lambda _: "_send")


if __name__ == "__main__":
    with pytest.MonkeyPatch.context() as patches:
        conversions.use_script(patches, Path(sys.argv.pop(1)))
        signal.signal(signal.SIGHUP, signal.SIG_DFL)  # The tests may run under nohup.
        _stop_before(patches, sys.argv.pop(1))
        main()
