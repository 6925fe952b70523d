"""The guide for the loss of everything works with a new pool, the store, and nothing else."""

import re
import shlex
import shutil
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest

from shared.backup.managed_state import recovery_job
from shared.backup.restore_points import restore_points_of
from tests.e2e.maintenance import target_of
from tests.e2e.sdk.transfers import CONTENT, attach, contents, new_disk, put
from tests.support.cli import create_vm, json_output, vmpool
from tests.support.guides import TOTAL_LOSS, runnable_commands
from tests.support.pool import RunningPool, running_pool, until
from vmpool.backup.restore.vm import restore
from vmpool.backup.targets.target import resolve_target
from vmpool.client.pool_client import open_client
from vmpool.client.progress import BackgroundProgress

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")
TPM_STATE: Final = "dGhlIGtleQ=="


def commands_of_guide(store: str) -> list[list[str]]:
    """Return the arguments of the commands for a new pool, without those that need root."""
    lines = (x.text for x in runnable_commands(TOTAL_LOSS) if not re.match(r"\db", x.heading))
    calls = (x for x in lines if re.match("vmpool (?!pool)", x))
    return [shlex.split(re.sub("(/mnt|nas:)/backups", store, x))[1:] for x in calls]


def create_guests(pool: RunningPool, tmp_path: Path) -> None:
    """Create db, and web in the DMZ with cloud-init, a TPM, a snapshot and automatic starts."""
    (tmp_path / "user-data").write_text("#cloud-config\n{}\n")
    vmpool(pool, "network", "create", "dmz")
    create_vm(pool, "db", "--disk", "1MiB")
    create_vm(pool, "web", "--network", "dmz", "--tpm", "--cloud-init", str(tmp_path / "user-data"))
    vmpool(pool, "vm", "set", "web", "--autostart", "start-at=07:00")
    with pool.session() as xenapi:
        (web,) = xenapi.VM.get_by_name_label("web")
        attach(xenapi, web, disk := new_disk(xenapi), device=7)
        xenapi.VM.set_ha_restart_priority(web, "restart")
        xenapi.VTPM.set_contents(*xenapi.VM.get_VTPMs(web), TPM_STATE)
        xenapi.VM.snapshot(web, "before the data")
        assert put(pool, CONTENT, vdi=disk) == (200, b"")


def describe_guests(pool: RunningPool) -> list[dict[str, Any]]:
    """Return everything about the VMs that must survive the loss."""
    fields = ("uuid", "name_label", "power_state", "ha_restart_priority", "other_config")
    with pool.session() as xenapi:
        return [
            {
                **{field: vm[field] for field in fields},
                "cloud-init": vm["platform"].get("cloud-init"),
                "MACs": [xenapi.VIF.get_MAC(vif) for vif in vm["VIFs"]],
                "TPMs": [xenapi.VTPM.get_contents(tpm) for tpm in vm["VTPMs"]],
                "disks": contents(pool, xenapi, ref),
            }
            for name in ("db", "web")
            for ref in xenapi.VM.get_by_name_label(name)
            for vm in [xenapi.VM.get_record(ref)]
        ]


def restore_without_finishing(pool: RunningPool, store: str, name: str) -> str:
    """Leave the VM that `restore --all` leaves if it is killed before its last step."""
    source = resolve_target(f"{store}/nightly")
    (backup,) = (each for each in source.backups() if each.name == name)
    with open_client(target_of(pool)) as client, source.read_lock():
        job = recovery_job(backup.vm)
        start = partial(restore, client, BackgroundProgress(), job=job, keeps_identity=True)
        return source.with_local_backup(backup, start)


def names_in(result: dict[str, Any], key: str) -> list[str]:
    return sorted(each["name"] for each in result[key])


def test_the_guide_restores_every_vm_on_a_new_pool(backup_target: str, tmp_path: Path) -> None:
    listing, network, restore_all, start, schedule, take_over, back_up = commands_of_guide(
        backup_target
    )
    # given: a pool of which only the backup store remains
    with running_pool(tmp_path / "old", hosts=1) as old:
        create_guests(old, tmp_path)
        vmpool(old, *schedule)
        vmpool(old, *back_up)
        before = describe_guests(old)
    shutil.rmtree(tmp_path / "old")
    with running_pool(tmp_path / "new", hosts=1) as new, new.session() as xenapi:
        assert len(json_output(new, *listing)) == 2
        assert "permanently off" in vmpool(new, *restore_all, code=1).stderr
        assert describe_guests(new) == []
        # when: the first attempt lacks a network, and the second is killed
        first = vmpool(new, *restore_all, "--yes", code=1)
        assert "db: restored from" in first.stdout
        assert "web: the pool has no network dmz" in first.stderr
        vmpool(new, *network[: network.index("--vlan")])  # Simulated hosts have no NICs.
        restore_without_finishing(new, backup_target, "web")
        third = json_output(new, *restore_all, "--yes")
        # then: each VM exists once and is as before, and only a person starts it
        assert (names_in(third, "skipped"), names_in(third, "restored")) == (["db"], ["web"])
        assert describe_guests(new) == before
        until(
            lambda: not any(x["job"] for x in xenapi.VDI.get_all_records().values()),
            what="the incomplete disks are gone",
        )
        (web,) = xenapi.VM.get_by_name_label("web")
        assert xenapi.VM.get_awaits_manual_start(web)
        vmpool(new, *start)
        assert not xenapi.VM.get_awaits_manual_start(web)
        for command in (schedule, [*take_over, "--yes"], back_up):
            vmpool(new, *command)
        records = xenapi.VM_backup.get_all_records().values()
        assert [[x.foreign for x in restore_points_of(r)] for r in records] == 2 * [[False, False]]


def test_a_repeated_restore_neither_duplicates_nor_destroys_a_vm(tmp_path: Path) -> None:
    store = tmp_path / "backups"
    restore_all = ("backup", "restore", "--all", "--from", str(store))
    with running_pool(tmp_path, hosts=1) as pool, pool.session() as xenapi:
        for name in ("copied", "started"):
            create_vm(pool, name, "--disk", "1MiB")
        vmpool(pool, "backup", "run", "--new", "--to", str(store / "nightly"))
        assert names_in(json_output(pool, *restore_all), "skipped") == ["copied", "started"]
        keep = ("backup", "restore", "copied", "--keep-identity", "--yes", *restore_all[3:])
        assert "cannot keep its identity" in vmpool(pool, *keep, code=1).stderr
        vmpool(pool, "backup", "restore", "copied", *restore_all[3:])
        for name in ("copied", "started"):
            vmpool(pool, "vm", "destroy", name, "--yes")
        xenapi.VM.start(
            started := restore_without_finishing(pool, str(store), "started"), False, False
        )

        assert names_in(json_output(pool, *restore_all), "skipped") == ["copied", "started"]
        assert (xenapi.VM.get_power_state(started), xenapi.VM.get_job(started)) == ("Running", {})
        refused = vmpool(pool, *restore_all, "--keep-identity", "--yes", code=1)
        assert "copied: it was already restored with a new identity" in refused.stderr


def test_a_vm_that_has_lost_all_its_disks_is_replaced_by_its_backup(tmp_path: Path) -> None:
    (store := tmp_path / "backups").mkdir()
    restore_all = ("backup", "restore", "--all", "--keep-identity", "--yes", "--from", str(store))
    with running_pool(tmp_path, hosts=1) as pool, pool.session() as xenapi:
        config = {"location": str(tmp_path / "sr")}
        (tmp_path / "sr").mkdir()
        lost = xenapi.SR.create(*xenapi.host.get_all(), config, "0", "", "", "file", "", False, {})
        for name, srs in {"empty": [lost], "damaged": [lost, ""]}.items():
            create_vm(pool, name)
            (vm,) = xenapi.VM.get_by_name_label(name)
            for device, sr in enumerate(srs):
                attach(xenapi, vm, disk := new_disk(xenapi, sr=sr), device=device)
                assert put(pool, CONTENT, vdi=disk) == (200, b"")
        (vm,) = xenapi.VM.get_by_name_label("empty")
        before = xenapi.VM.get_uuid(vm), contents(pool, xenapi, vm)
        vmpool(pool, "backup", "schedule", "--to", str(store))
        vmpool(pool, "backup", "run")
        for pbd in xenapi.SR.get_PBDs(lost):
            xenapi.PBD.unplug(pbd)
        xenapi.SR.forget(lost)
        vmpool(pool, "backup", "run")

        assert "damaged: it exists" in vmpool(pool, *restore_all, code=1).stderr
        (vm,) = xenapi.VM.get_by_name_label("empty")
        assert (xenapi.VM.get_uuid(vm), contents(pool, xenapi, vm)) == before
