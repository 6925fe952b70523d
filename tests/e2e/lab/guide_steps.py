"""The actions that the tested guides describe in prose, and the checks of their commands."""

import json
import shutil
from typing import Final

import pytest

from tests.e2e.lab.guide_reader import Reader, Step, Steps
from tests.e2e.lab.installed_pools import versions
from tests.e2e.lab.pools import START_S_MAX, agent_starts, is_replicated
from tests.support.guides import (
    BACKUPS,
    DEPLOY,
    EVERYDAY,
    HIGH_AVAILABILITY,
    MAINTENANCE,
    TOTAL_LOSS,
    runnable_commands,
)
from tests.support.installer import installer_iso
from tests.support.lab.next_version import NEXT_VERSION
from tests.support.pool import until

BACKUP_STORE: Final = "backups"
VM_SHARE: Final = "export/vms"
DEBIAN_KEYRING: Final = "/usr/share/keyrings/debian-archive-keyring.gpg"
S3_SERVER: Final = "https://s3.example.com"


def _ensure_vms(reader: Reader, *names: str) -> None:
    """Create the missing VMs of a guide's examples, of which `web` is a running Debian guest."""
    for name in names:
        if reader.call("VM.get_by_name_label", name):
            continue
        if name == "web":
            reader.follow(runnable_commands(EVERYDAY)[0], EVERYDAY_STEPS)
        else:
            reader.create_small_vm(name)


def _join(reader: Reader, name: str, output: str) -> None:
    """Install vmpool on a machine, and type the join command from `output` there."""
    (join,) = (x.strip() for x in output.splitlines() if "sudo vmpool pool join" in x)
    _install(reader, name)
    reader.type(join, on=name)


def _install(reader: Reader, name: str) -> None:
    reader.machines[name].boot()
    reader.machines[name].install(reader.package)


def _join_second_machine(reader: Reader, output: str) -> None:
    _join(reader, "n2", output)
    reader.wait_for_hosts(2)


def _export_vm(reader: Reader) -> None:
    reader.create_small_vm("db")
    reader.type("vmpool vm export db db.xva; vmpool vm destroy db --disks --yes")


def _prepare_tiebreaker(reader: Reader) -> None:
    machine = reader.machines["n3"]
    machine.boot()
    # The machine has no route to a Debian mirror.
    machine.install_packages("iproute2", "nftables", "passwd", "ca-certificates", "gpgv", "tzdata")
    shutil.copy(reader.package, machine.directory / "root")


def _wait_for_three_masters(reader: Reader, _output: str) -> None:
    first = reader.machines["n1"]
    until(lambda: is_replicated(first), what="the log has three replicas", timeout_s=START_S_MAX)


def _add_machine_with_vm(reader: Reader) -> None:
    _join(reader, "n4", reader.type("sudo vmpool pool token"))
    reader.wait_for_hosts(3)
    reader.type("vmpool vm migrate db --to n4")


def _check_removal(reader: Reader, _output: str) -> None:
    assert reader.call("host.get_by_name_label", "n4") == []
    assert reader.host_of("db") in {"n1", "n2"}
    reader.machines["n4"].stop()


def _check_update(reader: Reader, _output: str) -> None:
    assert versions([reader.usual]) == {NEXT_VERSION}


def _assert_web_is_on(reader: Reader, *hosts: str) -> None:
    assert reader.host_of("web") in hosts
    assert reader.run_inside("web", "hostname") == "web"


def _check_login(reader: Reader, name: str, output: str) -> None:
    """Check that a new guest has its own name and address, and that `output` has that address."""
    assert f"ssh debian@{reader.address_of(name)}\n" in output
    assert reader.run_inside(name, "hostname") == name


DEPLOY_STEPS: Final[Steps] = {
    "sudo vmpool pool init": Step(before=lambda x: _install(x, "n1"), after=_join_second_machine),
    "sudo vmpool vm create": Step(after=lambda x, output: _check_login(x, "web", output)),
    "sudo rm -f /etc/machine-id": Step(on="n2"),
    "sudo systemd-machine-id-setup": Step(
        on="n2", after=lambda x, _: x.type("vmpool host reboot n2")
    ),
    "vmpool vm import db.xva": Step(before=_export_vm),
    "sudo apt install --no-install-recommends": Step(on="n3", before=_prepare_tiebreaker),
    "sudo vmpool pool join TOKEN": Step(
        on="n3",
        values=lambda x: {"TOKEN": x.usual.vmpool("pool", "token").split()[-1]},
        after=_wait_for_three_masters,
    ),
    "vmpool host remove": Step(
        before=_add_machine_with_vm, values=lambda _: {"NAME": "n4"}, after=_check_removal
    ),
    "vmpool pool update": Step(after=_check_update),
    "gpg --export": Step(
        before=lambda x: x.type(f"gpg --no-autostart --import {DEBIAN_KEYRING}"),
        values=lambda _: {"KEY": "ftpmaster@debian.org"},
    ),
    "vmpool host evacuate": Step(after=lambda x, _: _assert_web_is_on(x, "n2")),
}


def _check_session(_reader: Reader, output: str) -> None:
    assert "debian@web:~$ exit" in output


def _provide_installer(reader: Reader) -> None:
    (reader.usual.directory / "root/debian.iso").write_bytes(installer_iso())


def _check_vm_from_template(reader: Reader, output: str) -> None:
    _check_login(reader, "shop", output)
    host_key = "cat /etc/ssh/ssh_host_ed25519_key.pub"
    assert reader.run_inside("shop", host_key) != reader.run_inside("web", host_key)


def _check_revert(reader: Reader, _output: str) -> None:
    assert reader.run_inside("web", "ls /root") == "installed"


def _check_deletions(reader: Reader, _output: str) -> None:
    vms = reader.call("VM.get_all_records").values()
    guests = (vm for vm in vms if not vm["is_a_template"] and not vm["is_control_domain"])
    assert [vm["name_label"] for vm in guests] == ["web"]
    assert reader.call("VM.get_by_name_label", "base") == []
    _assert_web_is_on(reader, "n2")


EVERYDAY_STEPS: Final[Steps] = {
    "vmpool vm create web": Step(after=lambda x, output: _check_login(x, "web", output)),
    "ssh ": Step(values=lambda x: {"ADDRESS": x.address_of("web")}, after=_check_session),
    "vmpool vdi import": Step(before=_provide_installer),
    "vmpool vm clone web base": Step(before=lambda x: x.run_inside("web", "touch /root/installed")),
    "vmpool vm create shop": Step(after=_check_vm_from_template),
    "vmpool vm revert": Step(before=lambda x: x.run_inside("web", "touch /root/upgraded; sync")),
    "vmpool vm start web": Step(after=_check_revert),
    "for vm in": Step(after=_check_deletions),
}


def _put_web_on_first_host(reader: Reader) -> None:
    _ensure_vms(reader, "web")
    if reader.host_of("web") != "n1":
        reader.type("vmpool vm migrate web --to n1")


def _power_on_first_host(reader: Reader, _output: str) -> None:
    machine = reader.machines["n1"]
    until(lambda: machine.exit_code == 0, what="n1 is off", timeout_s=START_S_MAX)
    machine.boot()
    reader.wait_for_hosts(3)
    until(
        lambda: all(x["enabled"] for x in reader.call("host.get_all_records").values()),
        what="all hosts are in service",
        timeout_s=START_S_MAX,
    )


def _check_evacuation(reader: Reader, _output: str) -> None:
    _assert_web_is_on(reader, "n2", "n3")


MAINTENANCE_STEPS: Final[Steps] = {
    "vmpool host reboot": Step(before=_put_web_on_first_host, after=_check_evacuation),
    "vmpool host shutdown": Step(after=_power_on_first_host),
    "vmpool host evacuate host1 --check": Step(before=_put_web_on_first_host),
    "vmpool host enable": Step(after=_check_evacuation),
}


def _prepare_backups(reader: Reader) -> None:
    if reader.call("VM.get_by_name_label", "cameras"):
        return
    (reader.usual.shared / BACKUP_STORE).mkdir()
    (reader.usual.shared / "archive").mkdir()
    _ensure_vms(reader, "web", "db", "scratch", "cameras")
    reader.type("vmpool vm add-tag db db; vmpool vm add-disk cameras 16MiB")


def _discard_restored_vm(reader: Reader, _output: str) -> None:
    """Delete the restored VM, whose backups and boot tests would only prolong the test."""
    assert reader.vm("web restored")["power_state"] == "Halted"
    reader.usual.vmpool("vm", "destroy", "web restored", "--disks")


def _check_restore_in_place(reader: Reader, _output: str) -> None:
    """Check that `web` is halted, and delete its former state, which later guides would move."""
    web = reader.vm("web")
    assert web["power_state"] == "Halted"
    snapshots = (reader.call("VM.get_record", ref) for ref in web["snapshots"])
    (former,) = (x for x in snapshots if x["name_label"].startswith("before the restore of"))
    reader.usual.vmpool("vm", "destroy", former["uuid"], "--disks")


def _start_after_restore_in_place(reader: Reader, output: str) -> None:
    _check_restore_in_place(reader, output)
    reader.type("vmpool vm start web")
    _assert_web_is_on(reader, *reader.machines)


def _newest_restore_point(reader: Reader) -> dict[str, str]:
    backups = json.loads(reader.usual.vmpool("backup", "list", "--json"))
    newest = max(x["restore_point"] for x in backups if x["name"] == "web")
    return {"2026-12-18T02-00-00Z": newest, "2026-12-18": newest.partition("T")[0]}


def _newest_image(reader: Reader) -> dict[str, str]:
    store = reader.usual.shared / BACKUP_STORE
    images = store.glob(f"{reader.vm('web')['uuid']}/*/*.qcow2")
    newest = max(images, key=lambda path: (path.parent, path.stat().st_size))
    return {"VM/TIME/DISK.qcow2": str(newest.relative_to(store))}


def _require_s3(reader: Reader) -> None:
    if S3_SERVER not in reader.values:
        pytest.skip("needs an S3 server")


def _restic_snapshot(reader: Reader) -> dict[str, str]:
    listed = reader.type("restic snapshots --tag name=web --json | tail -1")
    return {"ID": json.loads(listed)[-1]["id"], "DIR": "downloaded"}


def _assert_downloaded(reader: Reader, pattern: str) -> None:
    assert [*(reader.usual.directory / "root").glob(pattern)], pattern


BACKUP_STEPS: Final[Steps] = {
    "vmpool backup schedule --to nas:/backups": Step(before=_prepare_backups),
    # Disk 1 of web is its cloud-init seed.
    "vmpool backup restore web --in-place --disk": Step(after=_start_after_restore_in_place),
    "vmpool backup restore web --in-place": Step(after=_check_restore_in_place),
    "vmpool backup restore": Step(after=_discard_restored_vm),
    "vmpool backup unpin": Step(values=_newest_restore_point),
    "vmpool backup destroy": Step(values=_newest_restore_point),
    "vmpool backup schedule offsite": Step(before=_require_s3),
    "vmpool backup run --schedule offsite": Step(before=_require_s3),
    "restic snapshots": Step(before=_require_s3, values=lambda x: {"UUID": x.vm("web")["uuid"]}),
    "export RESTIC_PASSWORD=$(": Step(before=_require_s3),
    "export RESTIC_REPOSITORY=$": Step(values=lambda x: {"UUID": x.vm("web")["uuid"]}),
    "restic restore": Step(
        before=_require_s3,
        values=_restic_snapshot,
        after=lambda x, _: _assert_downloaded(x, "downloaded/**/README.txt"),
    ),
    "qemu-img convert": Step(values=_newest_image),
    "vmpool backup files web sda1/etc/hosts": Step(
        after=lambda x, _: _assert_downloaded(x, "hosts")
    ),
    "tar --extract": Step(after=lambda x, _: _assert_downloaded(x, "etc/hostname")),
}


def _prepare_ha(reader: Reader) -> None:
    (reader.usual.shared / VM_SHARE).mkdir(parents=True)
    _ensure_vms(reader, "web", "db", "batch", "app", "nas", "oracle", "web1")
    reader.type("vmpool vm start db batch")


def _wait_for_new_agents(reader: Reader, _output: str) -> None:
    created_at = int((reader.usual.shared / VM_SHARE / "storage/.vmpool-sr").stat().st_mtime)
    until(
        lambda: sum(float(at) >= created_at for _, at in agent_starts(reader.usual)) == 3,
        what="all agents have restarted since the SR was created",
        timeout_s=START_S_MAX,
    )


def _check_ha(reader: Reader, _output: str) -> None:
    (pool,) = reader.call("pool.get_all_records").values()
    assert (pool["ha_enabled"], int(pool["ha_plan_exists_for"])) == (True, 1)
    _assert_web_is_on(reader, *reader.machines)


HA_STEPS: Final[Steps] = {
    "sudo vmpool pool storage": Step(before=_prepare_ha, after=_wait_for_new_agents),
    "vmpool ha enable": Step(after=_check_ha),
    "vmpool ha resume": Step(after=_check_ha),
}
TOTAL_LOSS_STEPS: Final[Steps] = {
    "vmpool pool init": Step(after=lambda x, _: x.wait_for_hosts(1)),
    # Not every kernel supports VLANs.
    "vmpool network create": Step(values=lambda _: {"dmz --vlan 20": "dmz"}),
    "vmpool host remove": Step(values=lambda _: {"host4": "n4"}),
}
STEPS: Final = {
    TOTAL_LOSS: TOTAL_LOSS_STEPS,
    DEPLOY: DEPLOY_STEPS,
    EVERYDAY: EVERYDAY_STEPS,
    MAINTENANCE: MAINTENANCE_STEPS,
    BACKUPS: BACKUP_STEPS,
    HIGH_AVAILABILITY: HA_STEPS,
}
