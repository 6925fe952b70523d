"""A VM arrives from VMware byte for byte, and never runs on both sides (I59)."""

import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest

from shared.images.formats.blocks import Blocks
from shared.images.formats.qcow2 import Qcow2Layout
from shared.xenapi.start_blocks import ImportBlock
from tests.e2e.maintenance import target_of
from tests.source_files import ROOT
from tests.support.cli import COMMAND_TIMEOUT_S, environment, run_vmpool
from tests.support.conversions import NEW, needs_virt_v2v, write_script
from tests.support.guides import runnable_commands
from tests.support.pool import RunningPool, running_pool, until
from tests.support.vsphere import imports
from tests.support.vsphere.imports import DISK_SIZES, Importer
from tests.support.vsphere.server import DATASTORE, PASSWORD, needs_vsphere, running_vsphere
from vmpool.client.disks import destroy_with_disks, disks_of
from vmpool.client.errors import OperationError
from vmpool.client.pool_client import open_client
from vmpool.client.progress import BackgroundProgress
from vmpool.client.transfers import IMPORT_PATH, upload
from vmpool.client.vm_record import vm_record
from vmpool.importing import overlays
from vmpool.importing.vmware import session
from vmpool.importing.vmware.cutover import CutoverOptions, cut_over
from vmpool.importing.vmware.plan import StateFile, lock_plan, read_plan
from vmpool.importing.vmware.vm_import import VmImport

pytestmark = needs_vsphere
nightly = pytest.mark.nightly
READERS = pytest.mark.parametrize("reader", ["curl", "file"])
QUERY = "QueryChangedDiskAreas"
OPTIONS = CutoverOptions(is_forced=False, timeout_s=60, verifies=False)


@pytest.fixture(scope="module")
def own_pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningPool]:
    with running_pool(tmp_path_factory.mktemp("vmware"), hosts=1) as started:
        yield started


@pytest.fixture
def user(
    own_pool: RunningPool, tmp_path: Path, request: pytest.FixtureRequest
) -> Iterator[Importer]:
    """A user whose VM "web" has two disks. An indirect parameter has the server's options."""
    options = getattr(request, "param", "").split()
    with running_vsphere(tmp_path, *options) as server, open_client(target_of(own_pool)) as client:
        for size in DISK_SIZES:
            server.add_disk(size)
        yield Importer(server, client, tmp_path, own_pool.data)


@contextmanager
def in_this_process(user: Importer) -> Iterator[VmImport]:
    plan = read_plan(user.path)
    with session.open_session(plan, lambda: PASSWORD, BackgroundProgress()) as opened:
        yield VmImport(user.client, opened, StateFile(user.path, plan.pool), *plan.vms)


def assert_nothing_changed(user: Importer) -> None:
    assert (user.server.send()["Changes"], user.vms()) == ([], [])


def expect_conversion(user: Importer) -> None:
    """Apply the stand-in's changes to the images with which the new VM is compared."""
    for image in user.server.images["web"]:
        with image.open("r+b") as file:
            file.write(NEW[:512])


@READERS
def test_a_writing_vm_arrives_despite_connection_faults(user: Importer, reader: str) -> None:
    assert not user.plan(reader=reader)["web"]["obstacles"]
    assert_nothing_changed(user)
    for request in ("read", QUERY):
        user.server.inject(request, "cut", "", "503", "", "expire")
    assert user.run("copy")["full_disks"] == 2
    second = user.run("copy", "--verify")
    assert (second["full_disks"], second["copied_bytes"] < 2 << 20) == (0, True)
    user.assert_original_in_service()
    assert user.run("cutover")["full_disks"] == 0
    user.assert_only_one_can_run()
    user.assert_arrived()


@nightly
@READERS
@pytest.mark.parametrize(
    ("change", "full_disks"),
    {
        "reset": 2,
        "unknown ID": 1,
        "resized": 2,
        "added": 1,
        "removed": 0,
        "no base": 2,
        "memory": 0,
    }.items(),
)
def test_a_disk_without_known_changes_is_copied_in_full(
    user: Importer, reader: str, change: str, full_disks: int
) -> None:
    user.plan(reader=reader)
    user.run("copy")
    server, images = user.server, user.server.images["web"]
    actions: dict[str, Any] = {
        "reset": lambda: server.send(settings={"trackingEpoch": 1}),
        "unknown ID": lambda: server.inject(QUERY, "refuse"),
        "resized": lambda: os.truncate(images[0], 16 << 20),
        "added": lambda: server.add_disk(4 << 20),
        "removed": images.pop,
        "no base": lambda: destroy_with_disks(user.client, user.vms()[0]["snapshots"]),
        "memory": lambda: None,
    }
    actions[change]()
    server.send(disks=images, machine={"config": {"hardware": {"memoryMB": 128, "numCPU": 2}}})
    assert user.run("cutover")["full_disks"] == full_disks
    assert [int(user.vms()[0][x]) for x in ("memory_static_max", "VCPUs_at_startup")] == [
        128 << 20,
        2,
    ]
    user.assert_arrived()


@nightly
@READERS
@pytest.mark.parametrize("moment", ["CreateSnapshot_Task", "RemoveSnapshot_Task"])
def test_a_foreign_snapshot_is_neither_read_nor_removed(
    user: Importer, reader: str, moment: str
) -> None:
    user.plan(reader=reader)
    user.server.inject(moment, "snapshot")
    run_vmpool(user.data, *user.words("copy"), code=int(moment.startswith("Create")))
    assert "delete its snapshots" in user.fail("cutover")
    assert user.server.send()["Snapshots"] == ["an administrator's own"]
    user.server.send(do="remove snapshots")
    user.run("cutover")
    user.assert_arrived()


@pytest.mark.parametrize(
    ("reader", "moment", "fault"),
    [
        ("file", QUERY, "power cycle"),
        pytest.param("curl", "read", "power on", marks=nightly),
        pytest.param("curl", "ReconfigVM_Task", "power cycle", marks=nightly),
        pytest.param("file", "ReconfigVM_Task", "power on", marks=nightly),
        pytest.param("file", "ReconfigVM_Task", "lose response", marks=nightly),
        pytest.param("file", "CreateSnapshot_Task", "lose response", marks=nightly),
        pytest.param("file", "ShutdownGuest", "lose response", marks=nightly),
    ],
)
def test_a_disturbed_cutover_restores_the_original(
    user: Importer, reader: str, moment: str, fault: str
) -> None:
    user.plan(reader=reader)
    user.run("copy")
    user.server.inject(moment, fault)
    assert "back in its previous state" in user.fail("cutover")
    user.assert_original_in_service()
    user.run("cutover")
    user.assert_arrived()


@nightly
@pytest.mark.parametrize(
    ("moment", "fault", "message"),
    [
        (QUERY, "outside", "changes outside Hard disk 1"),
        (QUERY, "no progress", "does not end"),
        (QUERY, "endless", "does not end"),
        ("read", "endless", "does not end"),
        ("read", "short", "wrong length"),
        ("read", "other range", "not sent the requested part"),
        ("read", "remove snapshots", "HTTP 500"),
    ],
)
def test_a_bad_response_fails_only_that_vm_and_reverts_it(
    user: Importer, moment: str, fault: str, message: str
) -> None:
    user.server.add_disk(4 << 20, "db")  # It has the same BIOS UUID.
    user.plan("--match", "db")
    before = [Path(shutil.copy(x, f"{x}.old")) for x in user.server.images["web"]]
    user.run("copy")
    user.server.inject(moment, *([""] * 5 if moment == "read" else []), fault)
    errors = user.fail("cutover" if moment == QUERY else "copy", "web", "db")
    assert message in errors
    assert "1 of 2 VMs failed (see the errors above): web" in errors
    user.assert_original_in_service()
    assert user.has_content(user.vms()[0]["ref"], before)
    user.run("cutover")
    user.assert_arrived("web")
    user.assert_arrived("db")


@nightly
def test_a_pass_does_not_count_if_its_snapshot_was_merged_meanwhile(user: Importer) -> None:
    user.plan(reader="file")
    with user.spawn("copy", "_send 1") as command:
        user.server.send(do="remove snapshots")
        command.send_signal(signal.SIGCONT)
        assert command.wait(COMMAND_TIMEOUT_S) == 1
    assert user.vms()[0]["snapshots"] == []


@nightly
def test_a_copy_is_reverted_only_if_its_disks_have_changed(user: Importer) -> None:
    user.plan()
    user.run("copy")
    disks = disks_of(user.client, vm := user.vms()[0]["ref"])
    for _ in range(3):
        user.run("copy")
    assert disks_of(user.client, vm) == disks
    upload(user.client, IMPORT_PATH, BytesIO(NEW), lambda *_: None, size=len(NEW), vdi=disks[0])
    assert user.run("copy", "--verify")["full_disks"] == 0
    # Unlike a raw import, a delta keeps the disk's parent.
    (blocks := Blocks(DISK_SIZES[0])).add(0, len(NEW))
    layout = Qcow2Layout(blocks)
    delta = b"".join(x for x in layout.parts(0, layout.size) if isinstance(x, bytes)) + NEW
    query = {"vdi": disks_of(user.client, vm)[0], "format": "qcow2-delta"}
    upload(user.client, IMPORT_PATH, BytesIO(delta), lambda *_: None, size=len(delta), **query)
    assert user.run("cutover")["full_disks"] == 0
    user.assert_arrived()


@nightly
@pytest.mark.parametrize("commands", [("copy", "copy", "cutover"), ("cutover",)])
def test_another_products_faulty_tracking_loses_no_data(
    user: Importer, commands: tuple[str, ...]
) -> None:
    config = {"changeTrackingEnabled": True}
    user.server.send(settings={"staleTracking": True}, machine={"config": config})
    user.server.add_disk(128 << 20)
    user.plan()
    assert [user.run(x)["full_disks"] for x in commands] == [3, 0, 0][: len(commands)]
    user.assert_arrived()
    vdi = disks_of(user.client, user.vms()[0]["ref"])[2]
    assert int(user.client.call("VDI.get_physical_utilisation", vdi)) < 32 << 20


@nightly
def test_a_refused_download_is_found_before_the_shutdown(user: Importer) -> None:
    user.plan()
    user.server.inject("descriptor", "refuse")
    assert "can download" in user.fail("cutover")
    assert user.server.send()["Changes"] == []


@nightly
def test_verify_finds_changes_that_the_tracking_has_lost(user: Importer) -> None:
    user.server.send(settings={"losesChanges": True})
    user.plan()
    user.run("copy")
    assert "differs from the original" in user.fail("copy", "--verify")
    assert user.run("copy")["copied_bytes"] == sum(DISK_SIZES)
    user.run("cutover")
    user.assert_arrived()


@pytest.mark.parametrize(
    "state", ["lost", *(pytest.param(x, marks=nightly) for x in ("kept", "old"))]
)
def test_a_started_vm_is_never_written_again(user: Importer, state: str) -> None:
    user.plan()
    user.run("copy")
    old = (file := Path(f"{user.path}.state")).read_bytes()
    user.run("cutover")
    if state != "kept":
        file.write_bytes(old if state == "old" else b"{}")
    at_cutover = [Path(shutil.copy(x, f"{x}.old")) for x in user.server.images["web"]]
    user.client.call("VM.hard_shutdown", first := user.vms()[0]["ref"])
    assert "vmware rollback" in user.fail("copy", "web")
    user.client.call("VM.set_blocked_operations", first, ImportBlock.COPY.entries)
    user.fail("copy", "web")
    user.client.call("VM.set_blocked_operations", first, {})
    user.client.call("VM.start", first, False, False)
    assert "not copied back" in run_vmpool(user.data, *user.words("rollback")).stderr
    user.assert_original_in_service()
    assert user.run("cutover")["uuid"] != user.client.call("VM.get_uuid", first)
    user.assert_arrived()
    assert user.has_content(first, at_cutover)


@nightly
def test_the_original_stays_off_until_the_new_vm_has_halted(user: Importer) -> None:
    user.plan()
    user.run("cutover")
    user.client.call("VM.pause", user.vms()[0]["ref"])
    assert "use --force" in user.fail("rollback")
    assert "has not finished" in user.fail("cutover")
    assert not user.server.send()["IsRunning"]
    user.run("rollback", "--force")
    user.assert_original_in_service()


@nightly
def test_a_failed_cutover_leaves_the_original_off_if_a_user_has_started_the_copy(
    user: Importer,
) -> None:
    user.plan()
    with user.spawn("cutover", "RemoveSnapshot 1") as command:
        user.client.call("VM.set_blocked_operations", vm := user.vms()[0]["ref"], {})
        user.client.call("VM.start", vm, False, False)
        command.send_signal(signal.SIGCONT)
        assert command.wait(COMMAND_TIMEOUT_S) == 1
    assert not user.server.send()["IsRunning"]
    user.run("rollback")
    user.assert_original_in_service()


@nightly
def test_a_repeated_cutover_starts_no_copy_of_an_original_that_has_run_since(
    user: Importer,
) -> None:
    user.plan()
    with user.spawn("cutover", "VM.start 1"):
        user.server.send(do="power on")
    assert "has run since" in user.fail("cutover")
    user.assert_only_one_can_run()
    user.run("rollback")
    user.assert_original_in_service()


@nightly
def test_the_original_stays_off_while_its_twin_may_run(user: Importer) -> None:
    user.plan()
    with user.spawn("cutover", "ReconfigVM 2"):
        call, (vm,) = user.client.call, user.vms()
    twin = call(
        "VM.create",
        vm_record(name="twin", base={}) | {k: x for k, x in vm.items() if k.startswith("memory")},
    )
    call("VIF.create", call("VIF.get_record", *vm["VIFs"]) | {"VM": twin})
    call("VM.start", twin, False, False)
    assert "is not restored" in user.fail("cutover")
    call("VM.hard_shutdown", twin)
    call("VM.destroy", twin)
    with user.spawn("cutover", "VM.start 1"):
        user.server.send(backing={"contentId": "written while off"})
    assert "or was changed" in user.fail("cutover")
    call("VM.destroy", vm["ref"])
    assert "another pool" in user.fail("rollback")
    assert "PowerOnVM_Task" not in user.server.send()["Changes"]
    user.run("rollback", "--force")
    user.assert_original_in_service()


@nightly
def test_the_original_returns_after_a_hangup_a_late_shutdown_or_a_lost_state(
    user: Importer,
) -> None:
    user.plan()
    with user.spawn("cutover", "VM.snapshot 1") as command:
        command.send_signal(signal.SIGHUP)
        command.send_signal(signal.SIGCONT)
        assert command.wait(COMMAND_TIMEOUT_S)
    user.server.send(settings={"ignoreShutdown": True})
    for is_state_lost in (False, True):
        user.assert_original_in_service()
        assert "still be shutting down" in user.fail("cutover", "--timeout", "0")
        user.server.send(do="power off")
        if is_state_lost:
            Path(f"{user.path}.state").unlink()
            assert "another pool" in user.fail("rollback")
        user.run("rollback", *["--force"] * is_state_lost)
    user.assert_original_in_service()


@nightly
def test_only_force_powers_the_original_off(user: Importer) -> None:
    user.server.send(settings={"ignoreShutdown": True})
    user.plan()
    assert "has not shut down" in user.fail("cutover", "--timeout", "0")
    user.server.send(machine={"guest": {"toolsRunningStatus": "guestToolsNotRunning"}})
    assert "Tools are not running" in user.fail("cutover")
    assert "PowerOffVM_Task" not in user.server.send()["Changes"]
    user.run("cutover", "--force")
    user.assert_arrived()


@nightly
@pytest.mark.parametrize("user", ["-strict", "-strict -esx"], indirect=True)
def test_a_server_that_locks_running_disks_gets_a_cold_import(user: Importer) -> None:
    for _ in range(4):
        user.server.add_disk(4 << 20)
    assert not user.plan(reader="file")["web"]["cold_reason"]
    assert "over HTTPS" in user.plan()["web"]["cold_reason"]
    assert "import it cold" in user.fail("copy")
    user.assert_original_in_service()
    before = user.server.send()["FileConnections"]
    user.run("cutover")
    assert user.server.send()["FileConnections"] - before <= 3
    user.assert_arrived()


@nightly
@pytest.mark.parametrize("user", ["-esx"], indirect=True)
def test_a_read_only_license_allows_the_import_of_a_halted_vm(user: Importer) -> None:
    config = {"firmware": "efi", "guestId": "windows9_64Guest"}
    user.server.send(license={"editionKey": "esxBasic"}, do="add TPM", machine={"config": config})
    tpm, nics = user.plan()["web"]["warnings"]
    assert ("BitLocker" in tpm, "NICs stay connected" in nics) == (True, True)
    assert all("shut the VM down yourself" in user.fail(x) for x in ("copy", "cutover"))
    user.server.send(do="power off")
    user.run("cutover")
    user.assert_arrived()
    (vm,) = user.vms()
    assert (vm["HVM_boot_params"]["firmware"], vm["platform"]["disk_type"], len(vm["VTPMs"])) == (
        "uefi",
        "sata",
        1,
    )


OBSTACLES: dict[str, dict[str, Any]] = {
    "Hard disk 1 is a raw device mapping": {"settings": {"rawMapping": True}},
    "Hard disk 1 is independent": {"backing": {"diskMode": "independent_persistent"}},
    "Hard disk 1 is shared": {"backing": {"sharing": "sharingMultiWriter"}},
    "Hard disk 1 is encrypted": {"backing": {"keyId": {"keyId": "1"}}},
    "Hard disk 1 is a linked clone": {"backing": {"parent": {"diskMode": "persistent"}}},
    "is not the disk that VMware reports": {"backing": {"uuid": "60"}},
    "it has the snapshot": {"do": "snapshot"},
    "need consolidation": {"machine": {"runtime": {"consolidationNeeded": True}}},
    "is inaccessible": {"machine": {"runtime": {"connectionState": "disconnected"}}},
    "is suspended": {"machine": {"runtime": {"powerState": "suspended"}}},
    "is on vSAN": {"datastore": {"type": "vsan"}},
    "needs 1 GiB for a snapshot": {"datastore": {"freeSpace": 1}},
    "grant VirtualMachine.Interact.PowerOn": {
        "settings": {"denied": "VirtualMachine.Interact.PowerOn"}
    },
    "network create 'VM Network (VLAN 7)' --vlan 7": {"portGroup": {"vlanId": 7}},
    "malformed or multicast": {"nic": {"macAddress": "01:00:00:00:00:00"}},
    "SR_FULL": {"settings": {"usedBytes": 15 << 40}},
}


@nightly
@pytest.mark.parametrize("message", OBSTACLES)
def test_an_obstacle_is_refused_by_name_before_anything_changes(
    user: Importer, message: str
) -> None:
    user.server.add_disk(15 << 40)
    user.server.send(**OBSTACLES[message])
    assert message in user.plan(reader="file")["web"]["obstacles"][0]
    assert all(message in user.fail(x) for x in ("copy", "cutover"))
    assert_nothing_changed(user)


def test_nothing_happens_without_confirmation_or_with_a_wrong_plan(user: Importer) -> None:
    user.plan()
    for command, text in {
        "copy": "tracking will be enabled",
        "cutover": "Expected downtime",
    }.items():
        assert text in run_vmpool(user.data, "vmware", command, str(user.path), code=1).stderr
    with lock_plan(user.path):
        assert "another command" in user.fail("copy")
    user.edit('pool = "', 'pool = "x')
    assert "is for the pool" in user.fail("rollback")
    user.edit("convert", "konvert")
    assert "konvert" in user.fail("copy")
    assert_nothing_changed(user)


def test_the_password_goes_only_to_a_confirmed_server(user: Importer) -> None:
    words = (
        "vmware",
        "plan",
        user.server.address,
        "--output",
        str(user.path),
        "--fingerprint",
        "0",
    )
    assert user.server.fingerprint in run_vmpool(user.data, *words, stdin=PASSWORD, code=1).stderr
    assert user.server.send()["Calls"] == {}
    user.plan()
    assert PASSWORD not in user.path.read_text()
    user.edit(user.server.fingerprint, "00")
    # This skips the first check, as a server does that is replaced during a command.
    opened = session.Session(read_plan(user.path), PASSWORD, BackgroundProgress())
    with pytest.raises(OperationError, match="has changed"):
        opened.call(lambda: None)
    assert user.server.send()["Calls"]["Login"] == 1


@nightly
def test_an_idle_session_is_kept_alive(user: Importer, monkeypatch: pytest.MonkeyPatch) -> None:
    user.plan()
    monkeypatch.setattr(session, "KEEPALIVE_INTERVAL_S", 0.01)
    with in_this_process(user):
        before = user.server.send()["Calls"]
        until(lambda: user.server.send()["Calls"] != before, what="the session is used")


@nightly
def test_missing_tools_or_memory_are_found_before_the_shutdown(
    user: Importer, monkeypatch: pytest.MonkeyPatch
) -> None:
    user.plan(converts=True)
    monkeypatch.setitem(overlays._PACKAGES, "absent", "absent")
    with in_this_process(user) as vm, pytest.raises(OperationError, match="apt install"):
        cut_over(vm, print, OPTIONS)
    user.plan()
    user.server.send(machine={"config": {"hardware": {"memoryMB": 1 << 20}}})
    assert "MEMORY" in user.fail("cutover")
    assert user.server.send()["Changes"] == []


@nightly
def test_vddk_gets_the_snapshot_and_a_password_outside_its_arguments(
    user: Importer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A script stands in for the plugin, and serves the flat file."""
    (program := user.directory / "nbdkit").write_text(f"""#!/bin/bash
[[ $2 != --dump-plugin ]] || exec echo vddk_library_version=8
[[ ! -e {program}.refuses ]] || exit 1
echo "$@" >>{program}.log
for word; do case $word in
    file=*) name=${{word#*] }} ;;
    password=-*) [[ $(cat <&${{word#*-}}) == {PASSWORD} ]] || exit 1 ;;
esac; done
exec {shutil.which("nbdkit")} "${{@:1:4}}" file "{user.server.folder}/${{name%.vmdk}}-flat.vmdk"
""")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(user.directory), prepend=":")
    user.server.send(datastore={"type": "vsan"})
    assert user.plan("--vddk", "/opt/vddk")["web"]["readers"] == ["vddk"]
    user.edit('"localhost:', '"other:')
    assert "certificate of localhost" in user.fail("copy")
    user.edit('"other:', '"localhost:')
    (refusal := Path(f"{program}.refuses")).touch()
    assert "cannot be read" in user.fail("cutover")
    assert "ShutdownGuest" not in user.server.send()["Changes"]
    refusal.unlink()
    assert user.run("copy")["copied_bytes"] < 8 << 20
    user.run("cutover")
    user.assert_arrived()
    log = Path(f"{program}.log").read_text()
    assert [log.count(x) for x in ("--readonly", "snapshot=", "password=-", PASSWORD)] == [
        6,
        6,
        6,
        0,
    ]


@nightly
@needs_virt_v2v
def test_a_failed_or_killed_conversion_leaves_nothing_in_later_passes(user: Importer) -> None:
    user.plan(converts=True)
    with user.spawn("cutover", body="raise RuntimeError('it fails')") as command:
        assert command.wait(COMMAND_TIMEOUT_S) == 1
    user.assert_original_in_service()
    for number in (signal.SIGINT, signal.SIGKILL):
        with user.spawn("cutover", "VM.complete_conversion 1") as command:
            command.send_signal(number)
            command.send_signal(signal.SIGCONT)
            assert command.wait(COMMAND_TIMEOUT_S)
        user.run("rollback")
        user.assert_original_in_service()
        assert user.run("copy", "--verify")["full_disks"] == 0
    with user.spawn("cutover") as command:
        assert command.wait(COMMAND_TIMEOUT_S) == 0
    expect_conversion(user)
    user.assert_arrived()


@nightly
@needs_virt_v2v
def test_the_clone_of_a_test_is_isolated_and_removed_after_a_crash(user: Importer) -> None:
    user.server.send(do="add TPM", machine={"config": {"firmware": "efi"}})
    user.plan(converts=True)
    user.run("copy")
    networks = user.client.call("network.get_all")
    with user.spawn("test", "VM.get_guest_metrics 1"):
        (clone,) = (x for x in user.vms() if x["power_state"] == "Running")
        assert user.client.call("VIF.get_network", *clone["VIFs"]) not in networks
    user.run("copy", "--verify")
    assert (len(user.vms()), user.client.call("network.get_all")) == (1, networks)


@nightly
@needs_virt_v2v
def test_the_commands_of_the_guide_run_as_written(user: Importer) -> None:
    for earlier in user.client.call("VM.get_by_name_label", "web"):  # from other tests
        user.client.call("VM.set_name_label", earlier, "earlier")
    user.server.send(portGroup={"vlanId": 20})
    values = {
        "vcenter.example.org": user.server.address,
        "web login:": "simulated guest",
        "importer@vsphere.local": "root",
        "nfs1=/mnt/nfs1": f"{DATASTORE}={user.server.folder}",
        "4B:1D:...:9C": user.server.fingerprint,
    }
    program = shlex.join(
        [sys.executable, "-m", imports.__name__, str(write_script(user.directory)), ""]
    )
    variables = environment(user.data, PYTHONPATH=str(ROOT))
    for command in runnable_commands("import-from-vmware.md"):
        script = f'vmpool() {{ {program} "$@"; }}; {command.text}'
        for example, value in values.items():
            script = script.replace(example, value)
        keyboard, terminal = os.openpty()
        with open(keyboard, "r+b", buffering=0) as keys, open(terminal) as tty:
            keys.write(f"{PASSWORD if 'read ' in command.text else 'y'}\n".encode())
            with subprocess.Popen(
                ["bash", "-ec", script], stdin=tty, stderr=tty, cwd=user.directory, env=variables
            ) as shell:
                tty.close()
                with suppress(OSError):  # The terminal reports its end as an error.
                    shutil.copyfileobj(keys, sys.stderr.buffer)
        assert shell.returncode == 0, command
        if "vmware cutover" in command.text:
            expect_conversion(user)
            user.assert_arrived()
    user.assert_original_in_service()
