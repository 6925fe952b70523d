"""In a pool without a shared directory, a real TPM's state follows its VM to SRs and replicas."""

import base64
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest
import XenAPI

from deploy.lab.ceph import POOL, Ceph
from deploy.lab.network import LabNetwork
from shared.xenapi.varstored import decode_variables, encode_variables
from tests.e2e.lab.marks import NEEDS_REAL_GUESTS
from tests.e2e.lab.power_cuts import MISSED_S_MAX, unplugged
from tests.e2e.lab.tpm_state import secrets_of
from tests.e2e.sdk.devices import a_disk, plugged
from tests.support.cli import json_output, vmpool
from tests.support.lab import ceph as lab_ceph
from tests.support.lab.guests import FAST_TICKS, Guest, LabPool
from tests.support.pool import LONG_TIMEOUTS, until

pytestmark = [
    *NEEDS_REAL_GUESTS,
    pytest.mark.nightly,
    pytest.mark.skipif(shutil.which("swtpm_setup") is None, reason="there is no swtpm"),
]


@pytest.fixture(scope="module", autouse=True)
def without_shared_directory() -> Iterator[None]:
    """Give each agent of `stage` a VTPM directory of its own, as `vmpool pool init` does."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("VMPOOL_AGENT_STORAGE_SHARED", "false")
        patch.setenv("VMPOOL_AGENT_STORAGE_DIRECTORY", "")
        patch.setenv("VMPOOL_AGENT_ISO_DIRECTORY", "")
        # The power cut waits for the end of a lease.
        patch.setitem(LONG_TIMEOUTS, "VMPOOL_MASTER_HEARTBEAT_S", "7")
        yield


@pytest.fixture(scope="module")
def ceph(stage: LabPool) -> Iterator[Ceph | None]:
    """A Ceph cluster, if Ceph is installed."""
    if lab_ceph.SKIP_REASON is not None:
        yield None
        return
    with lab_ceph.running_ceph(LabNetwork(stage.pool.name).gateway) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def srs(stage: LabPool, ceph: Ceph | None) -> dict[str, str]:
    """The SRs by type: `local` on the first host, `nfs`, and `rbd` if there is a Ceph cluster."""
    api = stage.api
    assert all("local-vtpm" in api.host.get_capabilities(x) for x in stage.hosts.values())
    found = {"local": stage.create_local_sr("host1"), "nfs": stage.sr}
    if ceph is not None:
        config, first = lab_ceph.device_config(ceph), stage.hosts["host1"]
        found["rbd"] = api.SR.create(first, config, "0", "ceph", "", "rbd", "user", True, {})
    until(
        lambda: all(x["currently_attached"] for x in api.PBD.get_all_records().values()),
        what="the hosts have plugged the SRs",
    )
    return found


@dataclass
class TpmGuest:
    """A guest with a TPM and one disk. `secrets` are those of the TPM after its first boot."""

    stage: LabPool
    guest: Guest
    secrets: frozenset[bytes] = frozenset()

    @classmethod
    def create(cls, stage: LabPool, sr: str) -> TpmGuest:
        guest = stage.guest("vault", PV_args=f"{FAST_TICKS} vmpool.mark=vault vmpool.seal=1")
        plugged(stage.api, guest.vm, a_disk(stage.api, sr))
        stage.api.VTPM.create(guest.vm, False)
        return cls(stage, guest)

    @property
    def disk(self) -> str:
        (vbd,) = self.stage.api.VM.get_VBDs(self.guest.vm)
        return str(self.stage.api.VBD.get_VDI(vbd))

    def start_on(self, host: str) -> None:
        before = len(self.guest.output)
        self.stage.api.VM.start_on(self.guest.vm, self.stage.hosts[host], False, False)
        self.guest.wait_for_output(r"(?s)lab guest: TPM 2.*tick 1 ", after=before)
        self.verify_on(host)
        (first, secret), *later = re.findall(r"tpm: (.*) (\d+)", self.guest.output)
        assert (first, {*later} - {("unsealed", secret)}) == ("sealed", set())

    def migrate_and_resume(self) -> None:
        """Migrate the guest from the second host to the first, and resume it on the second."""
        api, hosts, vm = self.stage.api, self.stage.hosts, self.guest.vm
        api.VM.pool_migrate(vm, hosts["host1"], {})
        self.verify_on("host1")
        api.VM.suspend(vm)
        api.VM.resume_on(vm, hosts["host2"], False, False)
        self.verify_on("host2")

    def stored_state(self) -> bytes:
        (vtpm,) = self.stage.api.VM.get_VTPMs(self.guest.vm)
        return base64.b64decode(self.stage.api.VTPM.get_contents(vtpm))

    def verify_on(self, name: str) -> None:
        """Check that swtpm on this host has the first secrets, and that its state gets stored."""
        lab, uuid = self.stage.lab, self.stage.api.VM.get_uuid(self.guest.vm)
        (host,) = (host for host in lab.hosts if host.name == name)
        argv = lab.argv_in(host, ["cat", f"/var/lib/libvirt/swtpm/{uuid}/tpm2/tpm2-00.permall"])
        until(
            lambda: subprocess.check_output(argv) == self.stored_state(),
            what="the current TPM state is stored",
            timeout_s=60.0,
        )
        secrets = secrets_of(self.stored_state())
        self.secrets = self.secrets or frozenset(secrets)
        # Two different TPMs have some constants in common, but few of them.
        assert len(self.secrets & secrets) > len(self.secrets) * 0.8

    def wait_for_copies(self, *directories: str) -> None:
        """Wait until only directories with these names have files with the TPM's state."""
        pattern = f"*tpm/{self.stage.api.VM.get_uuid(self.guest.vm)}.*"
        data = self.stage.pool.data

        def find() -> list[str]:
            files = (*data.glob(f"host*/**/{pattern}"), *data.glob(f"lab/shared/*/{pattern}"))
            return [file.parent.name for file in files]

        until(lambda: find() == list(directories), what="old copies are deleted", timeout_s=60.0)


def test_a_tpm_moves_with_the_disk_of_a_halted_vm_and_then_follows_its_vm(
    stage: LabPool, srs: dict[str, str]
) -> None:
    api, tpm = stage.api, TpmGuest.create(stage, srs["local"])
    vm = tpm.guest.vm
    tpm.start_on("host1")
    tpm.wait_for_copies("vtpm")
    api.VM.hard_shutdown(vm)
    api.VDI.pool_migrate(tpm.disk, srs["nfs"], {})
    tpm.wait_for_copies("tpm")

    snapshot, saved = api.VM.snapshot(vm, "before", []), tpm.stored_state()
    tpm.start_on("host2")
    tpm.migrate_and_resume()
    api.VM.hard_shutdown(vm)
    assert tpm.stored_state() != saved
    api.VM.revert(snapshot)
    assert tpm.stored_state() == saved
    for each in (snapshot, vm):
        api.VM.destroy(each)
    until(lambda: not list(stage.disks.glob("tpm/*")), what="the TPM's state is deleted")


@lab_ceph.needs_ceph
def test_a_tpm_moves_into_ceph_where_it_is_encrypted_and_out_again(
    stage: LabPool, srs: dict[str, str], ceph: Ceph
) -> None:
    api, tpm = stage.api, TpmGuest.create(stage, srs["local"])
    vm, local_disk = tpm.guest.vm, tpm.disk
    # The state goes to the SR of the first disk when the second one moves.
    ceph_disk = a_disk(api, srs["rbd"])
    api.VBD.destroy(api.VM.get_VBDs(vm)[0])
    for disk in (ceph_disk, local_disk):
        plugged(api, vm, disk)
    tpm.start_on("host1")
    api.VDI.pool_migrate(local_disk, srs["nfs"], {})
    tpm.verify_on("host1")
    tpm.wait_for_copies()
    api.VM.hard_shutdown(vm)
    tpm.start_on("host2")
    tpm.migrate_and_resume()

    rbd, name = ("rbd", "--conf", str(ceph.conf), "--pool", POOL), f"tpm-{api.VM.get_uuid(vm)}"
    image = subprocess.check_output((*rbd, "export", name, "-"))
    assert any(image)
    assert not any(secret in image for secret in list(tpm.secrets)[:50])

    api.VM.hard_shutdown(vm)
    api.VDI.pool_migrate(ceph_disk, srs["nfs"], {})
    until(lambda: name.encode() not in subprocess.check_output((*rbd, "ls")), what="it is deleted")
    tpm.start_on("host1")
    tpm.wait_for_copies("tpm")
    api.VM.hard_shutdown(vm)


def test_a_local_tpm_fails_over_with_its_replica_and_back(
    stage: LabPool, srs: dict[str, str]
) -> None:
    api, tpm = stage.api, TpmGuest.create(stage, srs["local"])
    vm, name = tpm.guest.vm, api.VM.get_uuid(tpm.guest.vm)
    stage.create_local_sr("host2")
    tpm.start_on("host1")
    # After this migration, the former base snapshot on the first host is the replica.
    vmpool(stage.pool, "vm", "replicate", name, "--to", "host2", "--wait")
    vmpool(stage.pool, "vm", "migrate", name, "--to", "host2")
    tpm.verify_on("host2")
    api.VM.hard_shutdown(vm)
    vmpool(stage.pool, "vm", "failover", name)
    tpm.verify_on("host1")

    vmpool(stage.pool, "vm", "replicate", name, "--to", "host2", "--wait")
    vmpool(stage.pool, "vm", "protect", name)
    api.pool.enable_ha([], {})
    before = len(tpm.guest.output)
    with unplugged(stage, 0):
        tpm.guest.wait_for_output(r"lab guest: TPM 2", after=before, timeout_s=MISSED_S_MAX)
        tpm.verify_on("host2")
    api.pool.disable_ha()
    metrics = api.host.get_metrics(stage.hosts["host1"])
    until(lambda: api.host_metrics.get_live(metrics), what="the host is back")
    api.host.enable(stage.hosts["host1"])
    vmpool(stage.pool, "vm", "replicate", name, "--to", "host1", "--wait")
    lost = [x for x in api.VM.get_snapshots(vm) if " until " in api.VM.get_name_label(x)]
    api.VM.revert(max(lost, key=api.VM.get_snapshot_time))
    tpm.start_on("host1")

    api.VM.hard_shutdown(vm)
    api.VM.stop_replication(vm, True)
    until(lambda: not api.VM.get_replication(vm), what="the replicas are deleted")
    vmpool(stage.pool, "vm", "destroy", name, "--disks", "--yes")
    uuids = {x["uuid"] for x in api.VM.get_all_records().values()}
    files = partial(stage.pool.data.glob, "host*/**/vtpm/*-*")
    until(lambda: {x.stem for x in files()} <= uuids, what="no copy is left")


def test_a_running_vm_takes_its_tpm_out_of_an_sr_that_its_new_host_lacks(stage: LabPool) -> None:
    api, second = stage.api, stage.hosts["host2"]
    directories = [stage.lab.shared / name for name in ("only-first", "only-second")]
    for directory in directories:
        directory.mkdir()
    old, new = (
        api.SR.create(second, {"location": str(x)}, "0", x.name, "", "file", "user", is_shared, {})
        for x, is_shared in zip(directories, (True, False), strict=True)
    )
    pbds = {api.PBD.get_host(x): x for x in api.SR.get_PBDs(old)}
    until(lambda: all(map(api.PBD.get_currently_attached, pbds.values())), what="it is plugged")
    api.PBD.unplug(pbds[second])
    tpm = TpmGuest.create(stage, old)
    tpm.start_on("host1")
    api.VM.migrate_send(tpm.guest.vm, {"host": second}, True, {tpm.disk: new}, {}, {}, {})
    tpm.verify_on("host2")
    tpm.wait_for_copies("vtpm")
    api.VM.hard_shutdown(tpm.guest.vm)
    tpm.start_on("host2")
    api.VM.hard_shutdown(tpm.guest.vm)


def test_uefi_variables_that_only_the_sr_has_survive_a_power_cut(
    stage: LabPool, srs: dict[str, str]
) -> None:
    api, before = stage.api, set(stage.disks.glob("tpm/*"))
    firmware = {"HVM_boot_policy": "BIOS order", "HVM_boot_params": {"firmware": "uefi"}}
    vm = stage.guest("uefi", PV_kernel="", PV_args="", **firmware).vm
    plugged(api, vm, a_disk(api, stage.sr))
    api.VM.start_on(vm, stage.hosts["host1"], False, False)

    def copies() -> set[Path]:
        return set(stage.disks.glob("tpm/[!.]*")) - before

    (copy,) = until(copies, what="the firmware's changes are copied", timeout_s=120.0)

    def is_declared_dead() -> bool:
        with suppress(XenAPI.Failure):
            api.host.declare_dead(stage.hosts["host1"])
            return True
        return False

    with unplugged(stage, 0):
        until(is_declared_dead, what="the host is declared dead", timeout_s=120.0)
        until(lambda: api.VM.get_power_state(vm) == "Halted", what="it is halted")
        # Only this variable shows where the next start has read from.
        first, *others = decode_variables(copy.read_text())
        copy.write_text(encode_variables([first, *others, first._replace(name="OnlyInTheSr")]))
        api.VM.start_on(vm, stage.hosts["host2"], False, False)
        until(lambda: copies() - {copy}, what="the new host has the copy", timeout_s=60.0)
        api.VM.hard_shutdown(vm)
    stored = decode_variables(api.VM.get_NVRAM(vm)["EFI-variables"])
    assert "OnlyInTheSr" in [x.name for x in stored]
    until(lambda: not copies(), what="the copy is deleted")
    metrics = api.host.get_metrics(stage.hosts["host1"])
    until(lambda: api.host_metrics.get_live(metrics), what="the host is back")
    api.host.enable(stage.hosts["host1"])
    until(
        lambda: all(map(api.PBD.get_currently_attached, api.SR.get_PBDs(srs["local"]))),
        what="the host has plugged its SR",
    )


@pytest.mark.parametrize("kind", ["local", "nfs", "rbd"])
def test_a_restore_in_place_brings_the_tpm_back_and_its_snapshot_keeps_the_later_one(
    stage: LabPool, srs: dict[str, str], kind: str, tmp_path: Path
) -> None:
    if kind not in srs:
        pytest.skip(lab_ceph.SKIP_REASON or "")
    api, tpm = stage.api, TpmGuest.create(stage, srs[kind])
    vm, uuid = tpm.guest.vm, api.VM.get_uuid(tpm.guest.vm)

    def boot() -> str:
        """Start the guest, and return the secret in its TPM."""
        before = len(tpm.guest.output)
        api.VM.start_on(vm, stage.hosts["host1"], False, False)
        tpm.guest.wait_for_output(r"(?s)lab guest: TPM 2.*tick 1 ", after=before)
        return str(re.findall(r"tpm: \w+ (\d+)", tpm.guest.output)[-1])

    saved = boot()
    tpm.verify_on("host1")
    vmpool(stage.pool, "backup", "run", "--vm", uuid, "--to", str(tmp_path), "--new")
    api.VM.hard_shutdown(vm)
    api.VTPM.set_contents(*api.VM.get_VTPMs(vm), "")
    assert (later := boot()) != saved

    options = ("--from", str(tmp_path), "--in-place", "--hard-shutdown", "--yes")
    snapshot = json_output(stage.pool, "backup", "restore", uuid, *options)["snapshot"]
    assert boot() == saved
    api.VM.revert(api.VM.get_by_uuid(snapshot))
    assert boot() == later
    api.VM.hard_shutdown(vm)


def test_a_tpm_moves_with_the_disk_of_a_running_vm_and_survives_a_power_cut(
    stage: LabPool, srs: dict[str, str]
) -> None:
    """This is the last test of the file, because the second host stays off."""
    api, second = stage.api, stage.hosts["host2"]
    moved = TpmGuest.create(stage, srs["local"])
    moved.start_on("host1")
    api.VM.migrate_send(
        moved.guest.vm, {"host": second}, True, {moved.disk: srs["nfs"]}, {}, {}, {}
    )
    moved.verify_on("host2")
    moved.wait_for_copies("tpm")
    others = [TpmGuest.create(stage, sr) for kind, sr in srs.items() if kind != "local"]
    for tpm in others:
        tpm.start_on("host2")
    assert len(moved.secrets & others[0].secrets) < len(moved.secrets) * 0.8

    api.pool.enable_ha([], {})
    tpms = [moved, *others]
    for tpm in tpms:
        api.VM.set_ha_restart_priority(tpm.guest.vm, "restart")
    offsets = [len(tpm.guest.output) for tpm in tpms]
    # `vmpool up` restarts the host, which must not reach the pool.
    stage.lab.partition_host(stage.lab.hosts[1])
    stage.lab.kill_host(stage.lab.hosts[1])

    def is_declared_dead() -> bool:
        with suppress(XenAPI.Failure):
            api.host.declare_dead(second)
            return True
        return False

    until(is_declared_dead, what="the host is declared dead")
    for tpm, offset in zip(tpms, offsets, strict=True):
        tpm.guest.wait_for_output(r"(?s)lab guest: TPM 2.*tick 1 ", after=offset)
        tpm.verify_on("host1")
        api.VM.set_ha_restart_priority(tpm.guest.vm, "")
        api.VM.hard_shutdown(tpm.guest.vm)
