"""XenAPI calls take effect on real guests with real disks on real hosts.

The evidence is the guest's serial console and the contents of its disk files. Every test has its
own VM.
"""

import os
import re
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import libvirt
import pytest

from deploy.lab.hosts import Lab
from tests.e2e.lab.guest_disks import HELD
from tests.e2e.lab.marks import NEEDS_REAL_GUESTS
from tests.e2e.sdk.consoles import cookie, locations
from tests.e2e.sdk.devices import a_disk, plugged, vif
from tests.support.cli import vmpool
from tests.support.consoles import raw_console
from tests.support.installer import INSTALLED, INSTALLING, installer_iso
from tests.support.lab.backups import IncrementalBackup
from tests.support.lab.guests import (
    FAST_TICKS,
    MIB,
    OUTPUT_TIMEOUT_S,
    LabPool,
    domain_state_reader,
    dropped_migration_replies,
    polling_rounds,
)
from tests.support.lab.own_backups import OwnBackups
from tests.support.pool import refusal, until

pytestmark = NEEDS_REAL_GUESTS

SENT: Final = libvirt.VIR_DOMAIN_JOB_DATA_PROCESSED
RUNNING, PAUSED = libvirt.VIR_DOMAIN_RUNNING, libvirt.VIR_DOMAIN_PAUSED


@pytest.mark.nightly
def test_a_guest_and_its_disk_move_by_suspension_and_its_clone_has_a_disk_of_its_own(
    stage: LabPool,
) -> None:
    api, guest = stage.api, stage.guest("original")
    plugged(api, guest.vm, a_disk(api, stage.sr))
    api.VM.start_on(guest.vm, stage.hosts["host1"], False, False)
    assert guest.wait_for_output(HELD)[1] == "nothing"
    guest.wait_for_output(r"tick 3 .* blocks=vda")

    api.VM.suspend(guest.vm)
    assert api.VM.get_power_state(guest.vm) == "Suspended"
    before, last = len(guest.output), guest.ticks()[-1]
    api.VM.resume_on(guest.vm, stage.hosts["host2"], False, False)
    # The guest continues to count and write where it stopped, so it has not rebooted.
    guest.wait_for_output(rf"tick {last + 3} ", after=before)
    assert guest.ticks(after=before)[:2] == [last + 1, last + 2]
    api.VM.hard_shutdown(guest.vm)
    mark, tick = stage.first_disk_line(guest.vm).split()
    assert mark == "original"
    assert int(tick) >= last + 3

    clone = stage.guest_of(api.VM.clone(guest.vm, "clone"))
    api.VM.set_PV_args(clone.vm, f"{FAST_TICKS} vmpool.mark=clone")
    ended = len(guest.output)
    for each, host in ((guest, "host1"), (clone, "host2")):
        api.VM.start_on(each.vm, stage.hosts[host], False, False)
    # Both guests find the data that was written before the clone, and then they diverge.
    assert guest.wait_for_output(HELD, after=ended).groups() == ("original", tick)
    assert clone.wait_for_output(HELD).groups() == ("original", tick)
    guest.wait_for_output(r"tick 2 ", after=ended)
    clone.wait_for_output(r"tick 2 ")
    for each in (guest, clone):
        api.VM.hard_shutdown(each.vm)
    assert stage.first_disk_line(guest.vm).split()[0] == "original"
    assert stage.first_disk_line(clone.vm).split()[0] == "clone"


@pytest.mark.nightly
def test_a_guest_resumes_from_its_checkpoint_with_the_disk_of_that_moment(stage: LabPool) -> None:
    api, guest = stage.api, stage.guest("returned")
    plugged(api, guest.vm, a_disk(api, stage.sr))
    api.VM.start_on(guest.vm, stage.hosts["host1"], False, False)
    guest.wait_for_output(r"tick 2 .* blocks=vda")
    checkpoint = api.VM.checkpoint(guest.vm, "then")
    then = guest.ticks()[-1]
    guest.wait_for_output(rf"tick {then + 3} ")
    assert (ticks := guest.ticks()) == list(range(1, len(ticks) + 1))

    api.VM.revert(checkpoint)
    assert api.VM.get_power_state(guest.vm) == "Suspended"
    before = len(guest.output)
    api.VM.resume_on(guest.vm, stage.hosts["host2"], False, False)
    guest.wait_for_output(rf"tick {then + 2} ", after=before)
    assert guest.ticks(after=before)[0] <= then + 1
    api.VM.hard_shutdown(guest.vm)
    assert int(stage.first_disk_line(guest.vm).split()[1]) >= then + 1


def test_a_vm_is_installed_from_an_iso_and_then_starts_from_its_disk(stage: LabPool) -> None:
    (stage.disks.parent / "iso" / "tiny.iso").write_bytes(installer_iso())
    words = ("--name", "installed", "--iso", "tiny.iso", "--disk", "64MiB", "--memory", "64MiB")
    assert "--vnc" in vmpool(stage.pool, "vm", "install", *words).stdout
    (vm,) = stage.api.VM.get_by_name_label("installed")
    stage.guest_of(vm).wait_for_output(
        rf"{INSTALLING.decode().strip()}\s+{INSTALLED.decode().strip()}"
    )
    (drive,) = (x for x in stage.api.VM.get_VBDs(vm) if stage.api.VBD.get_type(x) == "CD")
    iso = stage.api.VBD.get_VDI(drive)
    stage.api.VBD.eject(drive)
    stage.api.VBD.insert(drive, iso)
    stage.api.VM.hard_shutdown(vm)


def test_a_foreign_guest_is_adopted_while_it_runs_then_moves_and_starts_again(
    stage: LabPool,
) -> None:
    api, guest = stage.api, stage.foreign_guest("before")
    guest.wait_for_output(r"tick 2 .* blocks=vda nics=eth0")
    assert "yes" in vmpool(stage.pool, "host", "adopt", "host1", "--vm", "before").stdout
    (vm,) = api.VM.get_by_name_label("before")
    api.VM.pool_migrate(vm, stage.hosts["host2"], {})
    # The guest continues where it stopped, and now writes its console log to the usual location.
    last, moved = guest.ticks()[-1], stage.guest_of(vm)
    moved.wait_for_output(rf"tick {last + 2} ")
    assert (ticks := moved.ticks()) == list(range(ticks[0], ticks[0] + len(ticks)))
    api.VM.hard_shutdown(vm)
    api.VM.start_on(vm, stage.hosts["host1"], False, False)
    stage.guest_of(vm).wait_for_output(r"disk vda holds: before ")
    api.VM.hard_shutdown(vm)


def test_interfaces_are_hot_plugged_and_unplugged(stage: LabPool) -> None:
    api, guest = stage.api, stage.guest("plugged")
    (network,) = api.network.get_all_records_where('field "bridge" = "xenbr0"')
    api.VM.start(guest.vm, False, False)
    guest.wait_for_output(r"tick 2 .* nics=-")
    nic = api.VIF.create(vif("0", network, guest.vm))
    api.VIF.plug(nic)
    guest.wait_for_output(r"tick \d+ .* nics=eth0", after=len(guest.output))
    api.VIF.unplug(nic)
    guest.wait_for_output(r"tick \d+ .* nics=-", after=len(guest.output))
    assert (ticks := guest.ticks()) == list(range(1, len(ticks) + 1))
    api.VM.hard_shutdown(guest.vm)


def test_a_disk_is_hot_plugged_used_immediately_and_unplugged(stage: LabPool) -> None:
    api, guest = stage.api, stage.guest("grown")
    api.VM.start(guest.vm, False, False)
    guest.wait_for_output(r"tick 2 .* blocks=-")
    vbd = plugged(api, guest.vm, a_disk(api, stage.sr))
    api.VBD.plug(vbd)
    guest.wait_for_output(r"tick \d+ .* blocks=vda")
    assert guest.wait_for_output(HELD)[1] == "nothing"
    used = guest.ticks()[-1]
    guest.wait_for_output(rf"tick {used + 2} ")
    api.VBD.unplug(vbd)
    guest.wait_for_output(r"tick \d+ .* blocks=-", after=len(guest.output))
    mark, tick = stage.first_disk_line(guest.vm).split()
    assert (mark, int(tick) >= used) == ("grown", True)
    api.VM.hard_shutdown(guest.vm)


def test_live_operations_reach_the_guest(stage: LabPool) -> None:
    api = stage.api
    guest = stage.guest(
        "changed",
        VCPUs_max="2",
        memory_static_max=str(192 * MIB),
        memory_dynamic_max=str(192 * MIB),
        memory_dynamic_min=str(192 * MIB),
    )
    api.VM.start(guest.vm, False, False)
    full = int(guest.wait_for_output(r"tick 2 cpus=1 mem=(\d+) ")[1])
    api.VM.set_VCPUs_number_live(guest.vm, "2")
    guest.wait_for_output(r"tick \d+ cpus=2 ")
    api.VM.set_memory_dynamic_min_live(guest.vm, str(128 * MIB))
    api.VM.set_memory_dynamic_max_live(guest.vm, str(128 * MIB))
    until(
        lambda: int(re.findall(r"mem=(\d+)", guest.output)[-1]) < full - 48 * 1024,
        what="the balloon has taken memory from the guest",
        timeout_s=OUTPUT_TIMEOUT_S,
    )
    api.VM.send_sysrq(guest.vm, "h")
    guest.wait_for_output(r"(?i)sysrq: HELP")
    api.VM.send_trigger(guest.vm, "nmi")
    guest.wait_for_output(r"NMI received")
    last = guest.ticks()[-1]
    guest.wait_for_output(rf"tick {last + 1} ")
    api.VM.hard_shutdown(guest.vm)


def test_a_guest_that_stops_itself_restarts_or_stays_off_as_configured(stage: LabPool) -> None:
    actions = {"actions_after_shutdown": "restart", "actions_after_reboot": "destroy"}
    api, guest = stage.api, stage.guest("tireless", **actions)
    api.VM.start(guest.vm, False, False)
    guest.wait_for_output(r"tick 2 ")
    domid, ended = api.VM.get_domid(guest.vm), len(guest.output)
    api.VM.send_trigger(guest.vm, "power")
    guest.wait_for_output(r"power button", after=ended)
    # The guest has booted in a new domain, so the counter restarts.
    guest.wait_for_output(r"tick 1 ", after=ended)
    guest.wait_for_output(r"tick 2 ", after=ended)
    until(lambda: api.VM.get_power_state(guest.vm) == "Running", what="the VM runs again")
    assert api.VM.get_domid(guest.vm) != domid

    ended = len(guest.output)
    api.VM.send_sysrq(guest.vm, "b")
    until(lambda: api.VM.get_power_state(guest.vm) == "Halted", what="the VM stays off")
    assert "tick 1 " not in guest.output[ended:]


def test_a_guest_reboots_with_its_vm_and_is_notified_of_a_clean_shutdown(
    stage: LabPool,
) -> None:
    api, guest = stage.api, stage.guest("rebooted")
    api.VM.start_on(guest.vm, stage.hosts["host2"], False, False)
    for reboot, is_reachable in ((api.VM.clean_reboot, True), (api.VM.hard_reboot, False)):
        guest.wait_for_output(r"tick 2 ", after=guest.output.rfind("tick 1 "))
        ended = len(guest.output)
        reboot(guest.vm)
        guest.wait_for_output(r"tick 1 ", after=ended)
        assert ("power button" in guest.output[ended:]) is is_reachable
        assert api.VM.get_resident_on(guest.vm) == stage.hosts["host2"]
    ended = len(guest.output)
    api.VM.hard_reboot(guest.vm)
    api.VM.clean_shutdown(guest.vm)  # while it boots, and does not listen yet
    assert "power button" in guest.output[ended:]
    assert api.VM.get_power_state(guest.vm) == "Halted"


@pytest.mark.nightly
def test_clients_read_the_data_of_the_guest_agent(stage: LabPool) -> None:
    api, guest = stage.api, stage.guest("talkative", **stage.linux_fields("vmpool.agent=1"))
    (network,) = api.network.get_all_records_where('field "bridge" = "xenbr0"')
    api.VIF.create(vif("0", network, guest.vm))
    api.VM.start(guest.vm, False, False)
    until(
        lambda: api.VM_guest_metrics.get_PV_drivers_detected(api.VM.get_guest_metrics(guest.vm)),
        what="the guest has metrics",
        timeout_s=OUTPUT_TIMEOUT_S,
    )
    said = api.VM_guest_metrics.get_record(api.VM.get_guest_metrics(guest.vm))
    assert said["networks"]["0/ip"] == "192.0.2.7"
    assert said["os_version"]["name"] == "Lab Linux 3"
    api.VM.hard_shutdown(guest.vm)
    assert api.VM.get_guest_metrics(guest.vm) == "OpaqueRef:NULL"


@pytest.mark.skipif(shutil.which("swtpm_setup") is None, reason="there is no swtpm")
@pytest.mark.nightly
def test_a_guests_tpm_follows_it_to_another_host_and_is_deleted_with_it(stage: LabPool) -> None:
    api, guest = stage.api, stage.guest("trusted")
    api.VTPM.create(guest.vm, False)
    kept = f"storage/vtpm/{api.VM.get_uuid(guest.vm)}.*"
    api.VM.start_on(guest.vm, stage.hosts["host1"], False, False)
    guest.wait_for_output(r"lab guest: TPM 2")
    guest.wait_for_output(r"tick 2 ")
    for host in ("host2", "host1"):
        api.VM.pool_migrate(guest.vm, stage.hosts[host], {})
        guest.wait_for_output(rf"tick {guest.ticks()[-1] + 2} ")

    api.VM.suspend(guest.vm)
    before, last = len(guest.output), guest.ticks()[-1]
    api.VM.resume_on(guest.vm, stage.hosts["host2"], False, False)
    guest.wait_for_output(rf"tick {last + 2} ", after=before)
    api.VM.hard_shutdown(guest.vm)
    ended = len(guest.output)
    api.VM.start_on(guest.vm, stage.hosts["host1"], False, False)
    guest.wait_for_output(r"lab guest: TPM 2", after=ended)
    api.VM.hard_shutdown(guest.vm)
    assert [*stage.disks.parent.glob(kept)]

    api.VM.destroy(guest.vm)
    until(lambda: not [*stage.disks.parent.glob(kept)], what="the TPM's contents are erased")


def test_the_console_of_a_migrated_guest_is_available_on_its_new_host(
    stage: LabPool,
) -> None:
    api, guest = stage.api, stage.guest("watched")
    disk = plugged(api, guest.vm, a_disk(api, stage.sr))
    api.VM.start_on(guest.vm, stage.hosts["host1"], False, False)
    guest.wait_for_output(r"tick 2 ")
    session = stage.pool.log_in()

    def watch(protocol: str) -> Any:
        place = locations(api, guest.vm)[protocol]
        return raw_console(stage.pool.server, place, headers=cookie(session))

    with watch("rfb") as screen, watch("vt100") as line:
        assert screen.read_until(b"\n") == b"RFB 003.008\n"
        line.read_until(b"tick ")
        last = guest.ticks()[-1]
        api.VM.pool_migrate(guest.vm, stage.hosts["host2"], {"live": "true"})
        # Both console connections to the source host are closed, so that a viewer knows to
        # reconnect.
        screen.read_to_end()
        line.read_to_end()
    with watch("rfb") as screen, watch("vt100") as line:
        assert screen.read_until(b"\n") == b"RFB 003.008\n"
        screen.send(b"RFB 003.008\n")
        assert screen.read_until(b"\x01\x01") == b"\x01\x01"
        line.read_until(b"tick ")
    guest.wait_for_output(rf"tick {last + 2} ")
    assert api.VBD.get_currently_attached(disk) is True
    stage.pool.call("session.logout", session)
    api.VM.hard_shutdown(guest.vm)


def test_a_guest_can_migrate_back_immediately_and_one_killed_midway_has_not_left(
    stage: LabPool,
) -> None:
    api, guest = stage.api, stage.guest("restless", PV_args=f"{FAST_TICKS} vmpool.fill=32")
    api.VM.start_on(guest.vm, stage.hosts["host1"], False, False)
    guest.wait_for_output(r"tick 2 ")
    for host in ("host2", "host1") * 2:
        api.VM.pool_migrate(guest.vm, stage.hosts[host], {})
    guest.wait_for_output(rf"tick {guest.ticks()[-1] + 2} ")

    source = stage.lab.hosts[0]
    leaving = libvirt.open(source.migrate_uri).lookupByUUIDString(api.VM.get_uuid(guest.vm))
    leaving.migrateSetMaxSpeed(1)
    task = api.Async.VM.pool_migrate(guest.vm, stage.hosts["host2"], {})
    until(
        lambda: leaving.jobStats().get(SENT) or api.task.get_status(task) != "pending",
        what="the transfer of the guest's memory has begun",
    )
    assert api.task.get_error_info(task) == []
    pid = (source.directory / f"run/libvirt/qemu/{leaving.name()}.pid").read_text()
    os.kill(int(pid), signal.SIGKILL)
    error = until(lambda: api.task.get_error_info(task), what="the migration fails")
    # That message is reserved for a migration that the source host has aborted.
    assert "the guest did not arrive" not in error
    until(lambda: api.VM.get_power_state(guest.vm) == "Halted", what="the VM is off")


def test_a_guest_runs_on_only_one_host_after_an_interrupted_handover(stage: LabPool) -> None:
    """host2 receives the guest but cannot confirm that, so libvirt resumes the guest on host1."""
    # The guest fills enough memory that host2 can be isolated during the transfer.
    api, guest = stage.api, stage.guest("torn", PV_args=f"{FAST_TICKS} vmpool.fill=32")
    api.VM.start_on(guest.vm, stage.hosts["host1"], False, False)
    guest.wait_for_output(r"tick 2 ")
    lab = Lab.open(stage.pool.data / "lab")
    source, destination = lab.hosts
    uuid = api.VM.get_uuid(guest.vm)
    looks = [domain_state_reader(host, uuid) for host in lab.hosts]

    def move() -> list[str]:
        with stage.pool.session() as another:
            return refusal(another.VM.pool_migrate, guest.vm, stage.hosts["host2"], {})

    leaving = libvirt.open(source.migrate_uri).lookupByUUIDString(uuid)
    # Slow the transfer so that host2 can be isolated during it. The hand-over itself is very short.
    leaving.migrateSetMaxSpeed(1)
    with ThreadPoolExecutor(1) as thread:
        moving = thread.submit(move)
        until(
            lambda: leaving.jobStats().get(SENT),
            what="the transfer of the guest's memory has begun",
        )
        with dropped_migration_replies(destination, by=source):
            leaving.migrateSetMaxSpeed(1_000)
            seen = [(looks[0](), looks[1]()) for _ in polling_rounds(until_done=moving)]
    assert moving.result()[0] == "VM_MIGRATE_FAILED"
    assert (RUNNING, RUNNING) not in seen
    # The guest had fully arrived. Otherwise this test would prove nothing.
    assert (RUNNING, PAUSED) in seen
    until(lambda: looks[1]() is None, what="host2 has removed its domain")
    last = guest.ticks()[-1]
    guest.wait_for_output(rf"tick {last + 2} ")
    assert api.VM.get_resident_on(guest.vm) == stage.hosts["host1"]
    api.VM.hard_shutdown(guest.vm)


def test_a_running_guest_migrates_with_its_disk_to_another_sr(stage: LabPool) -> None:
    api, guest = stage.api, stage.guest("settler")
    here, there = (stage.create_local_sr(host) for host in ("host1", "host2"))
    disk = a_disk(api, here)
    vbd = plugged(api, guest.vm, disk)
    api.VM.start_on(guest.vm, stage.hosts["host1"], False, False)
    guest.wait_for_output(r"tick 2 ")
    target = api.host.migrate_receive(stage.hosts["host2"], api.network.get_all()[0], {})
    api.VM.migrate_send(guest.vm, target, True, {disk: there}, {}, {})
    guest.wait_for_output(rf"tick {guest.ticks()[-1] + 2} ")
    # Move the disk again, to storage that both hosts share.
    api.VDI.pool_migrate(api.VBD.get_VDI(vbd), stage.sr, {})
    last = guest.ticks()[-1]
    guest.wait_for_output(rf"tick {last + 2} ")
    assert (ticks := guest.ticks()) == list(range(1, len(ticks) + 1))
    api.VM.hard_shutdown(guest.vm)
    mark, tick = stage.first_disk_line(guest.vm).split()
    assert (mark, int(tick) > last) == ("settler", True)
    until(lambda: not api.SR.get_VDIs(here) + api.SR.get_VDIs(there), what="both SRs are empty")


def test_each_backup_of_a_guest_that_writes_and_moves_is_its_disk_at_that_moment(
    stage: LabPool,
) -> None:
    backup = IncrementalBackup(stage)
    backup.boot("host1", "first")
    before = backup.guest.ticks()[-1]
    backup.cycle()
    backup.migrate()
    backup.wait_for_writes()
    size = backup.cycle()
    # Each tick writes to one more block of the VHD, of 2 MiB.
    assert size < (backup.guest.ticks()[-1] - before + 5) * 2.1 * MIB
    stage.api.VM.hard_shutdown(backup.guest.vm)


def test_only_a_running_guests_changes_are_backed_up_and_a_copy_boots(
    stage: LabPool, tmp_path: Path
) -> None:
    backups = OwnBackups(stage, tmp_path)
    stage.api.VM.start(backups.guest.vm, False, False)
    backups.guest.wait_for_output(r"tick 2 ")
    first, second = backups.run(), backups.run()
    assert second["stored"] < MIB < first["stored"]
    assert backups.tick_in(first) < backups.tick_in(second)
    assert backups.verify()["failed"] == []
    stage.api.VM.hard_shutdown(backups.guest.vm)


@pytest.mark.nightly
def test_a_guest_survives_a_temporarily_unresponsive_disk(stage: LabPool) -> None:
    api, guest, other = stage.api, stage.guest("patient"), stage.guest("neighbour")
    disk = a_disk(api, stage.sr, sm_config={"type": "raw"})
    plugged(api, guest.vm, disk)
    uuid = api.VM.get_uuid(guest.vm)

    def alerts(name: str) -> list[Any]:
        known = api.message.get_all_records().values()
        return [alert for alert in known if (alert["name"], alert["obj_uuid"]) == (name, uuid)]

    with stage.served_by_fuse(disk) as server:
        api.VM.start_on(guest.vm, stage.hosts["host1"], False, False)
        guest.wait_for_output(r"tick 2 ")
        os.kill(server, signal.SIGSTOP)
        try:
            # The host continues to serve all other VMs.
            api.VM.start_on(other.vm, stage.hosts["host1"], False, False)
            other.wait_for_output(r"tick 5 ")
            api.VM.hard_shutdown(other.vm)
            stuck = guest.ticks()[-1]
            assert api.VM.get_power_state(guest.vm) == "Running"
            until(
                lambda: alerts("VM_STORAGE_STALLED"), what="the alert VM_STORAGE_STALLED is raised"
            )
        finally:
            os.kill(server, signal.SIGCONT)
        guest.wait_for_output(rf"tick {stuck + 3} ")
        assert (ticks := guest.ticks()) == list(range(1, len(ticks) + 1))
        until(
            lambda: alerts("VM_STORAGE_RECOVERED"), what="the alert VM_STORAGE_RECOVERED is raised"
        )
        api.VM.hard_shutdown(guest.vm)
    assert stage.first_disk_line(guest.vm).split()[0] == "patient"


@pytest.mark.nightly
def test_a_running_guest_is_cloned_without_a_restart(stage: LabPool) -> None:
    api, guest = stage.api, stage.guest("original")
    plugged(api, guest.vm, a_disk(api, stage.sr))
    api.VM.start(guest.vm, False, False)
    guest.wait_for_output(r"tick 3 .* blocks=vda")
    domain = api.VM.get_domid(guest.vm)

    clone = stage.guest_of(api.VM.clone_live(guest.vm, "clone"))

    api.VM.set_PV_args(clone.vm, f"{FAST_TICKS} vmpool.mark=clone")
    api.VM.start(clone.vm, False, False)
    mark, tick = clone.wait_for_output(HELD).groups()
    assert (mark, int(tick) >= 2) == ("original", True)
    clone.wait_for_output(r"tick 2 ")
    assert api.VM.get_domid(guest.vm) == domain
    for each in (guest, clone):
        api.VM.hard_shutdown(each.vm)
    assert [stage.first_disk_line(x.vm).split()[0] for x in (guest, clone)] == ["original", "clone"]


@pytest.mark.nightly
def test_after_a_power_cut_guests_with_auto_poweron_run_again_and_others_stay_off(
    stage: LabPool,
) -> None:
    """The last test here: it is hard on the pool."""
    api = stage.api
    (pool,) = api.pool.get_all()
    api.pool.add_to_other_config(pool, "auto_poweron", "true")
    guest = stage.guest("wanted", other_config={"auto_poweron": "true"})
    other = stage.guest("other")
    for each, host in ((guest, "host1"), (other, "host2")):
        api.VM.start_on(each.vm, stage.hosts[host], False, False)
    for each in (guest, other):
        each.wait_for_output(r"tick 2 ")

    ended = len(guest.output)
    stage.cut_power()
    guest.wait_for_output(r"tick 2 ", after=ended)
    with stage.pool.session() as api:
        assert api.VM.get_power_state(guest.vm) == "Running"
        assert api.VM.get_power_state(other.vm) == "Halted"
        api.VM.hard_shutdown(guest.vm)
