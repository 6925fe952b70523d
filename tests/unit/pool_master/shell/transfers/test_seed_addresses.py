"""A copy does not take a static address from a seed disk that 0.3.0 has written."""

from base64 import b64encode
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final

import pytest

from pool_master.core.schema.default_records import PLAIN_VBD
from pool_master.shell.transfers import seed_addresses
from pool_master.shell.transfers.cloud_init import build_seed_image
from pool_master.shell.transfers.new_disk import read_head
from shared.xenapi.enums import Role
from shared.xenapi.errors import VdiIoError
from shared.xenapi.refs import NULL
from tests.support.scopes import WEB, Teams, two_teams
from vmpool.simulator.clients.client import Refused

ADDRESS: Final = "192.0.2.10"
UNCHECKED: Final = "could not be compared"
UNBOUND: Final = b"version: 2\nethernets: {eth0: {addresses: [192.0.2.10/24]}}\n"
BOUND: Final = UNBOUND.replace(b"{addr", b"{match: {macaddress: '02:00:00:00:00:01'}, addr")


@dataclass
class OldPool:
    """A pool whose seeds all contain `image`, because a simulated disk reads as zeros."""

    teams: Teams
    image: bytes | None = None
    reads: list[str] = field(default_factory=list)
    unreadable: set[str] = field(default_factory=set)

    def call(self, method: str, *values: Any) -> Any:
        return self.teams.pool.call(method, *values)

    def install(self, template: str = NULL) -> str:
        record = {"name_label": "new", "memory_static_max": str(256 << 20), "tags": ["web"]}
        disks, nics = [{"virtual_size": str(8 << 20)}], [{"network": self.teams.network}]
        seed = {"user_data": b64encode(b"#!/bin/sh\n").decode()}
        rest: Any = (disks, [], nics, {}, seed) if template == NULL else ([], [], [], {}, {})
        return str(self.call("VM.install", template, record, *rest))

    def old_vm(self, network_data: bytes = UNBOUND) -> str:
        self.image, vm = build_seed_image({"network-config": network_data}), self.install()
        for vbd in self.call("VM.get_VBDs", vm):
            if "cloud-init" in (marks := self.call("VBD.get_other_config", vbd)):
                self.call("VBD.set_other_config", vbd, marks | {"cloud-init": ""})
        return vm

    def seed(self, vm: str) -> Any:
        vbds = self.call("VM.get_VBDs", vm)
        return next(x for x in vbds if "cloud-init" in self.call("VBD.get_other_config", x))

    def start(self, vm: str) -> None:
        self.call("VM.start", vm, False, False)

    def assert_refused(self, vm: str, reason: str = ADDRESS) -> None:
        with pytest.raises(Refused, match=reason):
            self.start(vm)


@pytest.fixture
def old(monkeypatch: pytest.MonkeyPatch) -> Iterator[OldPool]:
    async def read(caller: Any, vdi: Any, length: int) -> bytes:
        await read_head(caller, vdi, length)
        pool.reads.append(vdi)
        if pool.image is None or vdi in pool.unreadable:
            raise VdiIoError("unreadable")
        return pool.image

    monkeypatch.setattr(seed_addresses, "read_head", read)
    with two_teams() as teams:
        yield (pool := OldPool(teams))
        teams.assert_well("at the end")


@pytest.mark.parametrize("method", ["VM.clone", "VM.copy", "VM.clone_live"])
def test_a_copy_is_refused_and_existing_vms_start_as_before(old: OldPool, method: str) -> None:
    original, twin = old.old_vm(), old.old_vm()
    snapshot = old.call("VM.snapshot", original, "before")
    if method == "VM.clone_live":
        old.start(original)
    old.assert_refused(old.call(method, original, "copy"))
    old.start(twin)
    old.call("VM.revert", snapshot)
    old.start(original)


def test_a_hidden_vm_keeps_the_address_that_it_has_from_a_template(old: OldPool) -> None:
    template, hidden = old.old_vm(), old.old_vm()
    old.call("VM.set_is_a_template", template, True)
    old.call("VM.set_tags", hidden, [])
    old.start(hidden)
    old.teams.user("anna", Role.VM_ADMIN, WEB).call("VM.clone", template, "copy")
    assert old.call("VM.get_other_config", hidden)["static-address"] == ADDRESS


def test_a_template_does_not_repeat_the_address_of_an_earlier_vm(old: OldPool) -> None:
    template, _ = old.old_vm(), old.old_vm()
    old.call("VM.set_is_a_template", template, True)
    with pytest.raises(Refused, match=ADDRESS):
        old.install(template)


@pytest.mark.parametrize("mode", ["import", "restore"])
def test_a_copy_from_old_records_is_refused(old: OldPool, mode: str) -> None:
    original = old.old_vm()
    record = old.call("VM.get_record", original)
    vbds = [old.call("VBD.get_record", x) for x in record["VBDs"]]
    vbds = [x | {"VDI": old.call("VDI.clone", x["VDI"], {})} for x in vbds]
    vifs = [old.call("VIF.get_record", x) for x in record["VIFs"]]
    pool = old.call("pool.get_uuid", *old.call("pool.get_all"))
    old.assert_refused(old.call("VM.import_record", record, vbds, vifs, {}, pool, mode, ""))
    old.start(original)


@pytest.mark.parametrize("data", [b"", BOUND, b"{no YAML"])
def test_a_seed_without_such_an_address_is_read_once_and_alone(old: OldPool, data: bytes) -> None:
    original, _ = old.old_vm(data), old.old_vm(data)
    for vm in (original, original, old.install()):
        old.start(old.call("VM.clone", vm, "copy"))
    assert len(old.reads) == 1


@pytest.mark.parametrize("data", [UNBOUND, BOUND])
def test_a_copy_of_an_unreadable_seed_starts_only_after_it_is_read(old, data):
    original = old.old_vm(data)
    image, old.image = old.image, None
    copy = old.call("VM.clone", original, "copy")
    old.assert_refused(copy, UNCHECKED)
    old.start(original)
    old.image = image
    if data == UNBOUND:
        old.assert_refused(copy)
    else:
        old.start(copy)


@pytest.mark.parametrize("source", ["original", "snapshot", "template"])
def test_a_copy_takes_no_address_that_an_unreadable_seed_may_have(old, source):
    original = vm = old.old_vm()
    if source == "snapshot":
        vm = old.call("VM.snapshot", original, "before")
    elif source == "template":
        old.call("VM.set_is_a_template", vm := old.old_vm(), True)
    old.unreadable.add(old.call("VBD.get_VDI", old.seed(original)))
    copy = old.call("VM.clone", vm, "copy")
    old.call("VM.set_is_a_template", copy, False)
    old.assert_refused(copy, UNCHECKED)
    old.call("VBD.remove_from_other_config", old.seed(copy), "seed-check")
    old.start(copy)


def test_a_small_disk_that_is_no_seed_is_read_once(old):
    vm, old.image = old.install(), bytes(65536)
    sr = old.call("VDI.get_SR", old.call("VBD.get_VDI", old.seed(vm)))
    disk = old.call("VDI.create", {"SR": sr, "virtual_size": "65536", "name_label": "small"})
    old.call("VBD.create", PLAIN_VBD | {"VM": vm, "VDI": disk, "userdevice": "5"})
    old.call("VM.clone", vm, "first")
    old.start(vm)
    old.start(old.call("VM.clone_live", vm, "second"))
    assert old.reads == [disk]


def test_a_copy_in_another_network_cannot_move_to_its_originals_address(old):
    template, original = old.old_vm(), old.old_vm()
    old.call("VM.set_is_a_template", template, True)
    isolated = old.call("network.create", {"name_label": "test", "other_config": {}})
    old.call("VIF.move", *old.call("VM.get_VIFs", template), isolated)
    (vif,) = old.call("VM.get_VIFs", old.install(template))
    old.start(original)
    with pytest.raises(Refused, match=ADDRESS):
        old.call("VIF.move", vif, old.teams.network)


@pytest.mark.parametrize("data", [UNBOUND, b""])
@pytest.mark.parametrize("size", [69_632, 4 << 20])
def test_a_new_seed_replaces_the_one_that_a_template_has_from_an_ova(old, size, data):
    template, old.image = old.teams.db, build_seed_image({"network-config": data})
    record = {"SR": old.teams.pool.sr, "virtual_size": str(size), "name_label": "seed"}
    disk = old.call("VDI.create", record)
    old.call("VBD.create", PLAIN_VBD | {"VM": template, "VDI": disk, "userdevice": "5"})
    old.call("VM.set_is_a_template", template, True)
    for seed in ({"address": "192.0.2.21/24"}, {"address": "192.0.2.22/24"}):
        old.start(
            vm := old.call("VM.install", template, {"name_label": "vm"}, [], [], [], {}, seed)
        )
        assert len(old.call("VM.get_VBDs", vm)) == 2
