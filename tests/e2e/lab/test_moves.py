"""A real guest moves between hosts with its disks, snapshots, memory and TPM, in every state (I56)."""

import base64
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.lab.guest_disks import SIZE, fill
from tests.e2e.lab.marks import NIGHTLY_WITH_REAL_GUESTS
from tests.e2e.lab.tpm_state import secrets_of
from tests.e2e.sdk.devices import a_disk, device_of, plugged
from tests.support.lab.guests import FAST_TICKS, MIB, Guest, LabPool
from tests.support.pool import until

pytestmark = [
    *NIGHTLY_WITH_REAL_GUESTS,
    pytest.mark.skipif(shutil.which("swtpm_setup") is None, reason="there is no swtpm"),
]
NAME: Final = "nomad"
# The guest writes a ring of records to the start of its disk, and verifies it at every tick.
WRITTEN: Final = MIB
OUTPUT_TIMEOUT_S: Final = 60.0


@pytest.fixture(scope="module", autouse=True)
def without_shared_directory() -> Iterator[None]:
    """Give each agent of `stage` a VTPM directory of its own, as `vmpool pool init` does."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("VMPOOL_AGENT_STORAGE_SHARED", "false")
        patch.setenv("VMPOOL_AGENT_STORAGE_DIRECTORY", "")
        patch.setenv("VMPOOL_AGENT_ISO_DIRECTORY", "")
        yield


@dataclass
class Nomad:
    """A guest with a TPM, a writable and a read-only disk, all in the local SR of `host`."""

    stage: LabPool
    guest: Guest
    srs: dict[str, str]
    host: str = "host1"

    @classmethod
    def create(cls, stage: LabPool) -> "Nomad":
        api, srs = stage.api, {name: stage.create_local_sr(name) for name in stage.hosts}
        guest = stage.guest(NAME, PV_args=f"{FAST_TICKS} vmpool.check=8")
        nomad = cls(stage, guest, srs)
        disk, seed = (a_disk(api, srs["host1"], virtual_size=str(x)) for x in (SIZE, MIB))
        fill(nomad.image(disk))
        for vdi, command in ((disk, f"write -qz 0 {WRITTEN}"), (seed, "write -qP 7 0 64k")):
            subprocess.run(["qemu-io", "-c", command, str(nomad.image(vdi))], check=True)
        plugged(api, guest.vm, disk)
        api.VBD.create(device_of(guest.vm, seed) | {"mode": "RO"})
        api.VTPM.create(guest.vm, False)
        return nomad

    def image(self, vdi: str) -> Path:
        assert self.stage.api.VDI.get_SR(vdi) == self.srs[self.host]
        return self.directory(self.host) / str(self.stage.api.VDI.get_location(vdi))

    def directory(self, host: str) -> Path:
        return self.stage.disks.parent / f"own-{host}"

    def disks(self, vm: str) -> list[str]:
        vbds = [self.stage.api.VBD.get_record(x) for x in self.stage.api.VM.get_VBDs(vm)]
        return [vbd["VDI"] for vbd in sorted(vbds, key=lambda vbd: vbd["userdevice"])]

    def content(self, vdi: str) -> bytes:
        image, raw = self.image(vdi), self.stage.disks.parent / "read"
        argv = ["qemu-img", "convert", "-U", "-f", image.suffix[1:], "-O", "raw", str(image)]
        subprocess.run([*argv, str(raw)], check=True)
        return raw.read_bytes()

    def tpm(self, vm: str) -> bytes:
        (vtpm,) = self.stage.api.VM.get_VTPMs(vm)
        return base64.b64decode(self.stage.api.VTPM.get_contents(vtpm))

    def digests(self) -> list[str]:
        """Return the digest of every disk, memory image and TPM state that no guest changes now."""
        api, found = self.stage.api, []
        for vm in (self.guest.vm, *api.VM.get_snapshots(self.guest.vm)):
            state, vdis = api.VM.get_power_state(vm), self.disks(vm)
            vdis += [api.VM.get_suspend_VDI(vm)] if state == "Suspended" else []
            contents = map(self.content, vdis[1:] if state == "Running" else vdis)
            found += [sha256(content).hexdigest() for content in contents]
            found += [] if state == "Running" else [sha256(self.tpm(vm)).hexdigest()]
        return found

    def move_to(self, host: str) -> None:
        """Move the VM, and check that everything has arrived, is thin, and has left the source."""
        api, before, source = self.stage.api, self.digests(), self.host
        api.VM.pool_migrate(self.guest.vm, self.stage.hosts[host], {"move_disks": "true"})
        self.host = host
        assert self.digests() == before
        until(lambda: not api.SR.get_VDIs(self.srs[source]), what="the old images are deleted")
        assert not [x for x in self.directory(source).iterdir() if x.suffix in {".qcow2", ".raw"}]
        states = self.stage.pool.data.joinpath(source)
        until(lambda: not list(states.glob("**/vtpm/*-*")), what="the old TPM state is deleted")
        used = sum(x.stat().st_blocks * 512 for x in self.directory(host).glob("*.qcow2"))
        assert used < 1.5 * SIZE

    def wait_for_ticks(self) -> None:
        self.guest.wait_for_output(
            rf"tick {self.guest.ticks()[-1] + 5} ", timeout_s=OUTPUT_TIMEOUT_S
        )


def test_disks_snapshots_memory_and_tpm_arrive_unchanged_in_every_power_state(
    stage: LabPool,
) -> None:
    api, nomad = stage.api, Nomad.create(stage)
    vm, guest = nomad.guest.vm, nomad.guest
    api.VM.set_suspend_SR(vm, nomad.srs["host1"])
    filled = nomad.content(nomad.disks(vm)[0])
    api.VM.start(vm, False, False)
    guest.wait_for_output(r"tick 2 ", timeout_s=OUTPUT_TIMEOUT_S)
    secrets = until(lambda: secrets_of(nomad.tpm(vm)), what="the TPM state is stored")
    first = api.VM.snapshot(vm, "first", [])
    api.VDI.resize(nomad.disks(vm)[0], str(SIZE + 64 * MIB))
    nomad.wait_for_ticks()
    checkpoint = api.VM.checkpoint(vm, "checkpoint")
    nomad.wait_for_ticks()

    nomad.move_to("host2")
    nomad.wait_for_ticks()
    api.VM.set_suspend_SR(vm, nomad.srs["host2"])
    api.VM.suspend(vm)
    nomad.move_to("host1")
    api.VM.resume(vm, False, False)
    nomad.wait_for_ticks()
    assert (ticks := guest.ticks()) == list(range(1, len(ticks) + 1)), "the guest never restarted"
    api.VM.hard_shutdown(vm)
    nomad.move_to("host2")
    content = nomad.content(nomad.disks(vm)[0])
    assert content[WRITTEN:] == filled[WRITTEN:] + bytes(64 * MIB)
    assert len(secrets & secrets_of(nomad.tpm(vm))) > 0.8 * len(secrets)

    api.VM.revert(checkpoint)
    printed = len(guest.output)
    api.VM.resume(vm, False, False)
    guest.wait_for_output(r"tick \d+ ", after=printed, timeout_s=OUTPUT_TIMEOUT_S)
    assert "wrong block" not in guest.output
    api.VM.revert(first)
    assert nomad.tpm(vm) == nomad.tpm(first)
    assert nomad.content(nomad.disks(vm)[0]) == nomad.content(nomad.disks(first)[0])
