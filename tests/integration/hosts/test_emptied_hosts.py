"""A host with local storage is emptied by the production master and agents, on virtual time."""

from collections.abc import Iterator
from typing import Any, Final

import pytest

from shared.xenapi.refs import NULL
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE, FuzzedPool, fuzzed_pool
from vmpool.simulator.clients.client import NEW_VM

SETTLE_S: Final = 120.0


class LocalPool(FuzzedPool):
    """Two hosts, each with a local SR."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.call = self.pool.call
        self.hosts = list(self.pool.records("host"))
        self.srs = [
            self.call(
                "SR.create", x, {"location": f"/own{n}"}, "0", "own", "", "file", "", False, {}
            )
            for n, x in enumerate(self.hosts)
        ]

    def new_disk(self, name: str) -> str:
        return str(self.call("VDI.create", {**NEW_DISK, "SR": self.srs[0], "name_label": name}))

    def new_vm(self, name: str, *, is_running: bool = False) -> str:
        vm = self.call("VM.create", {**NEW_VM, "name_label": name, "suspend_SR": self.srs[0]})
        self.call("VBD.create", {**NEW_DRIVE, "VM": vm, "VDI": self.new_disk(name)})
        if is_running:
            self.call("VM.start_on", vm, self.hosts[0], False, False)
        return str(vm)

    def texts(self, method: str, *values: Any) -> set[str]:
        return {entry["text"] for entry in self.call(method, *values)}


@pytest.fixture
def local() -> Iterator[LocalPool]:
    with fuzzed_pool(1, LocalPool) as made:
        assert isinstance(made, LocalPool)
        yield made
        made.assert_well("at the end")


def test_a_host_is_emptied_of_every_kind_of_object_without_a_restart(local: LocalPool) -> None:
    call, (source, destination) = local.call, local.hosts
    web, asleep, kept = (local.new_vm(x, is_running=True) for x in ("web", "asleep", "kept"))
    template, vault = local.new_vm("base"), local.new_vm("vault")
    call("VM.set_is_a_template", template, True)
    call("VTPM.create", vault, False)
    snapshots = [call("VM.snapshot", web, "old", []), call("VM.checkpoint", web, "warm")]
    call("VM.suspend", asleep)
    call("VM.replicate", kept, destination, local.srs[1], "3600")
    local.new_disk("spare")
    local.pool.wait(SETTLE_S)
    starts = call("event.get_log", {"type": "VmStarted"})
    assert local.texts("SR.preview_forget", local.srs[0]) >= {
        *(f"disks of the VM {name}" for name in ("web", "asleep", "kept", "vault")),
        *("disks of the template base", "disks of the snapshot old of web"),
        *("the memory image of the snapshot warm of web", "the memory image of the VM asleep"),
        "the unattached disk spare",
    }
    assert [x["kind"] for x in call("SR.preview_forget", local.srs[1])] == ["replica"]
    assert len(call("host.preview_evacuation", source, "all")) == 6

    call("host.evacuate", source, NULL, "0", False, "all")
    call("host.enable", source)
    local.pool.wait(SETTLE_S)

    assert {x["kind"] for x in call("SR.preview_forget", local.srs[0])} <= {"replica"}
    assert {call("VM.get_resident_on", vm) for vm in (web, kept)} == {destination}
    assert call("event.get_log", {"type": "VmStarted"}) == starts
    call("VM.resume_on", asleep, destination, False, False)
    for snapshot in reversed(snapshots):
        call("VM.revert", snapshot)
    call("VM.start_on", web, destination, False, False)


def test_a_snapshot_that_its_running_vm_has_left_behind_is_moved(local: LocalPool) -> None:
    call, web, shared = local.call, local.new_vm("web"), local.pool.sr
    snapshot = call("VM.snapshot", web, "old", [])
    call("VBD.destroy", *call("VM.get_VBDs", web))
    disk = call("VDI.create", {**NEW_DISK, "SR": shared})
    call("VBD.create", {**NEW_DRIVE, "VM": web, "VDI": disk})
    call("VM.start_on", web, local.hosts[0], False, False)
    lost = local.texts("host.preview_removal", local.hosts[0], "running")
    assert "disks of the snapshot old of web" in lost

    call("host.evacuate", local.hosts[0], NULL, "0", False, "all")

    assert not call("SR.preview_forget", local.srs[0])
    call("VM.revert", snapshot)
    call("VM.start_on", web, local.hosts[1], False, False)


@pytest.mark.parametrize("choice", ["SR", "affinity"])
def test_a_local_template_is_installed_on_another_host(local: LocalPool, choice: str) -> None:
    call, template = local.call, local.new_vm("base")
    call("VM.set_is_a_template", template, True)
    for host, sr in zip(local.hosts, local.srs, strict=True):
        record = {"name_label": "new", **({"affinity": host} if choice == "affinity" else {})}
        options = {"SR": sr} if choice == "SR" else {}
        vm = call("VM.install", template, record, [], [], [], options, {})
        (vbd,) = call("VM.get_VBDs", vm)
        is_linked = call("VDI.get_parent", call("VBD.get_VDI", vbd)) != NULL
        assert is_linked == (host == local.hosts[0])
        call("VM.start_on", vm, host, False, False)


def test_snapshots_of_a_deleted_vm_are_moved(local: LocalPool) -> None:
    call, web = local.call, local.new_vm("web", is_running=True)
    snapshots = [call("VM.snapshot", web, "old", []), call("VM.checkpoint", web, "warm")]
    call("VM.hard_shutdown", web)
    call("VM.destroy", web)

    call("host.evacuate", local.hosts[0], NULL, "0", False, "all")

    assert not call("SR.preview_forget", local.srs[0])
    for snapshot in snapshots:
        vm = call("VM.clone", snapshot, "new")
        call("VM.set_is_a_template", vm, False)
        call("VM.start_on", vm, local.hosts[1], False, False)


def test_concurrent_installations_from_a_template_on_another_host_wait_for_each_other(
    local: LocalPool,
) -> None:
    call, template = local.call, local.new_vm("base")
    call("VM.set_is_a_template", template, True)
    values: Any = (template, {"name_label": "new"}, [], [], [], {"SR": local.srs[1]}, {})
    tasks = [call("Async.VM.install", *values) for _ in range(3)]
    local.pool.wait(SETTLE_S)
    assert [call("task.get_status", task) for task in tasks] == ["success"] * 3
