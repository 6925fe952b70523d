"""A real guest that makes each kind of move, and the checks that its content is unchanged (I56).

Disks are read and written through the API, so the checks work for every type of SR.
"""

import base64
import os
import subprocess
from collections.abc import Callable
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

import httpx

from deploy.lab.guest import build_guest
from shared.xenapi.paths import CLOUD_INIT_PATH
from tests.e2e.lab.tpm_state import secrets_of
from tests.e2e.sdk.devices import MIB, a_disk, plugged
from tests.support.clients.xen_orchestra import XenOrchestra
from tests.support.lab.guests import LabPool
from tests.support.linux.san_pool import CheckingGuest, wait_until
from tests.support.vms import vm_record

# The guest writes a ring of records to the start of its disk, and verifies it at every tick.
_WRITTEN: Final = MIB
_GROWTH: Final = 4 * MIB
_MEMORY: Final = dict.fromkeys(
    (f"memory_{x}_{y}" for x in ("static", "dynamic") for y in ("min", "max")), str(96 * MIB)
)


class Place(NamedTuple):
    """The references of a host, and of one of its SRs."""

    host: str
    sr: str


class Site(NamedTuple):
    """The access to a pool that a `Nomad` needs.

    Attributes:
        consoles: The parent of the directories with console logs.
        run: Runs a shell command on the host with this reference, and returns its output.
    """

    api: Any
    server: str
    session: str
    kernel: Path
    consoles: Path
    run: Callable[[str, str], str]

    @classmethod
    def of_lab(cls, stage: LabPool) -> Self:
        pool, shared = stage.pool, stage.lab.shared
        # The directories of all SRs are on this machine.
        files = (build_guest(shared / "kernel"), shared, lambda _, x: subprocess.getoutput(x))
        return cls(stage.api, pool.server, pool.log_in(), *files)

    @property
    def transfers(self) -> XenOrchestra:
        return XenOrchestra(self.api, self.server, self.session)


@dataclass(kw_only=True)
class Nomad:
    """A VM with a TPM, a writable disk, and a cloud-init disk.

    Attributes:
        unwritten: The content that the first disk must have after the guest's records.
        secrets: The secrets of the TPM after its first start.
    """

    site: Site
    guest: CheckingGuest
    place: Place
    unwritten: bytes
    secrets: set[bytes] = field(default_factory=set)
    _snapshot_digests: dict[str, str] = field(default_factory=dict)

    @classmethod
    def create(cls, site: Site, place: Place, *, size: int = 8 * MIB, tick_ms: int = 200) -> Self:
        """Create the halted VM, with random data in a disk of `size` bytes."""
        api, unwritten = site.api, os.urandom(size - _WRITTEN)
        arguments = f"vmpool.tick_ms={tick_ms} vmpool.check=8"
        boot = {"PV_kernel": str(site.kernel), "PV_args": arguments}
        vm = api.VM.create(vm_record("nomad", **boot, **_MEMORY))
        disk = a_disk(api, place.sr, virtual_size=str(size))
        site.transfers.put("/import_raw_vdi/", bytes(_WRITTEN) + unwritten, vdi=disk, format="raw")
        plugged(api, vm, disk)
        url, query = site.server + CLOUD_INIT_PATH, {"vm": vm, "session_id": site.session}
        httpx.put(url, params=query, json={}, verify=False, timeout=300).raise_for_status()
        api.VTPM.create(vm, False)
        guest = CheckingGuest(vm=vm, uuid=api.VM.get_uuid(vm), vdi=disk, consoles=site.consoles)
        return cls(site=site, guest=guest, place=place, unwritten=unwritten)

    @property
    def api(self) -> Any:
        return self.site.api

    @property
    def vm(self) -> str:
        return self.guest.vm

    def make_each_move(self, second: Place, other_sr: str) -> None:
        """Move to another host and to another SR in each power state and as a template.

        The hosts must not have each other's SR. `other_sr` is a further SR of the second host.
        """
        first, third = self.place, Place(second.host, other_sr)
        self.start_and_take_snapshots()
        self.move_to(second, third)
        self.make_offline_moves(first, second)
        self.become_template()
        self.move_to(second, first)
        self.copy_to(second.sr)

    def make_offline_moves(self, first: Place, second: Place) -> None:
        """Make the moves of a suspended and of a halted VM, and revert to its snapshots.

        The guest must have its snapshots, and run in a further SR of the second host.
        """
        third = self.place
        self.api.VM.suspend(self.vm)
        self.move_to(second, first)
        self.resume()
        self.api.VM.hard_shutdown(self.vm)
        self.move_to(second, third)
        self.revert_to_each_snapshot()

    def start(self) -> None:
        """Start the guest for the first time."""
        self.api.VM.start_on(self.vm, self.place.host, False, False)
        self.guest.wait_until_writing()
        self.secrets = wait_until(lambda: secrets_of(self.tpm(self.vm)), "the TPM state is stored")

    def start_and_take_snapshots(self) -> None:
        """Start the guest, take a snapshot, grow the disk, and take a snapshot with memory."""
        self.start()
        self.api.VM.snapshot(self.vm, "first", [])
        self.unwritten += bytes(_GROWTH)
        self.api.VDI.resize(self.disks(self.vm)[0], str(_WRITTEN + len(self.unwritten)))
        self.guest.wait_until_writing()
        self.api.VM.checkpoint(self.vm, "checkpoint")
        self._snapshot_digests = self.digests(self.api.VM.get_snapshots(self.vm))
        self.guest.wait_until_writing()

    def move_to(self, *places: Place) -> None:
        """Move to each place, and check that everything has arrived and has left the source."""
        api, state = self.api, self.api.VM.get_power_state(self.vm)
        expected = self._snapshot_digests | self.digests([self.vm])
        for place in places:
            api.VM.pool_migrate(self.vm, place.host, {"move_disks": "true", "sr": place.sr})
            source, self.place = self.place, place
            assert api.VM.get_power_state(self.vm) == state
            assert self.digests(self.versions()) == expected
            disks = (vdi for vm in self.versions() for vdi in self.disks(vm))
            assert {api.VDI.get_SR(vdi) for vdi in disks} == {place.sr}
            if state == "Running":
                assert api.VM.get_resident_on(self.vm) == place.host
                self.assert_uninterrupted()
            self._wait_until_empty(source.sr)

    def _wait_until_empty(self, sr: str) -> None:
        """Wait until an SR has only memory images that are in use, and a scan finds no others."""

        def is_empty() -> bool:
            return {*self.api.SR.get_VDIs(sr)} <= {*map(self.api.VM.get_suspend_VDI, vms)}

        vms = self.versions()
        wait_until(is_empty, "the old images are deleted")
        self.api.SR.scan(sr)
        assert is_empty()

    def assert_uninterrupted(self) -> None:
        """Assert that the guest writes, has never restarted, and has lost none of its writes."""
        self.guest.wait_until_writing()
        assert (self.guest.boot_count(), self.guest.problems()) == (1, [])

    def resume(self) -> None:
        """Resume the guest on its current host, and check that it continues."""
        self.api.VM.resume_on(self.vm, self.place.host, False, False)
        self.assert_uninterrupted()

    def revert_to_each_snapshot(self) -> None:
        """Check that the guest resumes from its checkpoint, and gets the content of its snapshot."""
        api = self.api
        snapshots = {api.VM.get_name_label(x): x for x in api.VM.get_snapshots(self.vm)}
        api.VM.revert(snapshots["checkpoint"])
        api.VM.resume_on(self.vm, self.place.host, False, False)
        self.guest.wait_until_writing()
        assert self.guest.boot_count() == 1
        assert [x for x in self.guest.problems() if "repeated" not in x] == []
        api.VM.revert(first := snapshots["first"])
        assert self.tpm(self.vm) == self.tpm(first)
        assert self.contents(self.vm) == self.contents(first)
        self.unwritten = self.unwritten[:-_GROWTH]

    def become_template(self) -> None:
        """Delete the snapshots, and turn the halted VM into a template."""
        for snapshot in self.api.VM.get_snapshots(self.vm):
            self.delete(snapshot)
        self._snapshot_digests = {}
        self.api.VM.set_is_a_template(self.vm, True)

    def copy_to(self, sr: str) -> None:
        """Check a copy of the template in an SR, and delete both."""
        expected = self.contents(self.vm)
        copy = self.api.VM.copy(self.vm, "copy", sr)
        assert {self.api.VDI.get_SR(vdi) for vdi in self.disks(copy)} == {sr}
        assert [self.contents(copy), self.contents(self.vm)] == [expected, expected]
        for vm in (copy, self.vm):
            self.delete(vm)

    def delete(self, vm: str) -> None:
        self.api.VM.uninstall(vm, self.api.VM.get_uninstalled_objects(vm))

    def versions(self) -> list[str]:
        """Return the VM and its snapshots."""
        return [self.vm, *self.api.VM.get_snapshots(self.vm)]

    def disks(self, vm: str) -> list[str]:
        vbds = [self.api.VBD.get_record(x) for x in self.api.VM.get_VBDs(vm)]
        return [vbd["VDI"] for vbd in sorted(vbds, key=lambda vbd: vbd["userdevice"])]

    def contents(self, vm: str) -> list[str]:
        """Return the digests of a halted VM's disks."""
        return [sha256(self._read(vdi)).hexdigest() for vdi in self.disks(vm)]

    def tpm(self, vm: str) -> bytes:
        (vtpm,) = self.api.VM.get_VTPMs(vm)
        return base64.b64decode(self.api.VTPM.get_contents(vtpm))

    def digests(self, vms: list[str]) -> dict[str, str]:
        """Return the digests of these VMs' disks, memory images and TPM states, unless they are in use.

        This also checks the parts of the VM's own disk and TPM state that its guest never changes.
        """
        found: dict[str, str] = {}
        for vm in vms:
            record = self.api.VM.get_record(vm)
            disk, seed = self.disks(vm)
            contents = {"seed": self._read(seed)}
            if record["power_state"] != "Running":
                contents |= {"disk": self._read(disk), "TPM": self.tpm(vm)}
            if record["power_state"] == "Suspended":
                contents["memory"] = self._memory_digest(record["suspend_VDI"])
            if vm == self.vm and "disk" in contents:
                assert sha256(contents["disk"][_WRITTEN:]).digest() == (
                    sha256(self.unwritten).digest()
                )
                assert len(self.secrets & secrets_of(contents["TPM"])) > 0.8 * len(self.secrets)
            name = record["name_label"]
            found |= {f"{name} {key}": sha256(x).hexdigest() for key, x in contents.items()}
        return found

    def _read(self, vdi: str) -> bytes:
        return self.site.transfers.get("/export_raw_vdi/", vdi=vdi, format="raw")

    def _memory_digest(self, vdi: str) -> bytes:
        """Return the digest of a memory image's file. The pool does not export such images."""
        record = self.api.VDI.get_record(vdi)
        pbd = self.api.PBD.get_record(self.api.SR.get_PBDs(record["SR"])[0])
        assert pbd["host"] == self.place.host
        path = Path(pbd["device_config"]["location"], record["location"])
        # A move pads the file to whole sectors.
        command = f"dd if={path} bs=1M conv=sync status=none | sha256sum"
        return bytes.fromhex(self.site.run(pbd["host"], command).split()[0])
