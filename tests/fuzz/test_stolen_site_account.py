"""A stolen site replication account reaches only its own incomplete replicas.

API methods and HTTP routes come from the API's registries, so new ones are tested automatically.
Data that the account must not see contains a marker.
"""

import asyncio
import random
from collections.abc import Iterator
from typing import Any, Final, cast

import pytest
from starlette.applications import Starlette
from starlette.routing import Route

from pool_master.core.api.classes import method_table
from pool_master.core.rules.access.replicator import ACCESS_CHECKS
from pool_master.core.schema.datamodel import Kind
from pool_master.shell.http.calls import Call, Success
from shared.xenapi.enums import Role
from shared.xenapi.refs import role_ref
from tests.fuzz.pools import LEFT_OUT, NEW_DISK, NEW_DRIVE, FuzzedPool, fuzzed_pool, typed
from tests.fuzz.site_attacks import CALLS, PEER, all_of_http, asked
from vmpool.simulator.clients.client import NEW_VM

ACCOUNT: Final = "home"
SECRET: Final = "not-for-home"
TRIES: Final = 6
UUID: Final = "0e6f3a52-6c1f-4a53-8f0e-6f5a5d1d9f10"
COPIED: Final = "0e6f3a52-6c1f-4a53-8f0e-6f5a5d1d9f11"
DISKS: Final = {"0": {"name": "root", "size": "4194304", "type": "system", "bootable": "true"}}
CLASSES: Final = (
    *("VM", "VDI", "VBD", "VIF", "SR", "PBD", "host", "network", "pool", "subject", "VTPM"),
    *("VM_group", "VMSS", "VM_backup", "Bond", "PIF", "VLAN"),
)
# What is done to replicas changes these of others: how full an SR is, and who uses it.
MOVING: Final = (
    *("current_operations", "allowed_operations", "VIFs", "VDIs", "VBDs", "VTPMs", "snapshots"),
    *("physical_utilisation", "virtual_allocation", "site_replication", "last_updated"),
)
REFUSED: Final = (400, 401, 403, 404, 405, 409, 411, 426, 500)


class Site(FuzzedPool):
    """A pool with VMs of its own, one that it copies to `home`, and replicas from there, of which one is complete."""

    def __init__(self, seed: int = 1) -> None:
        super().__init__(seed)
        call = self.pool.call
        (pool,) = self.pool.records("pool")
        call("pool.set_default_SR", pool, self.pool.sr)
        self.sent = self._own_vm("sent")
        call("VM.replicate_to_pool", self.sent, ACCOUNT, 900, [1])
        call("VM.start", self._own_vm("runs"), False, False)
        asked = (ACCOUNT, role_ref(Role.REPLICATOR), "29991231T00:00:00Z")
        token = call("subject.create_token", *asked)
        self.session = self.ask_as("token", token, "2.21", "thief", method=LOGIN)
        vm = {**NEW_VM, "name_label": "db"}
        self.replica = str(self.ask_as(UUID, vm, ACCOUNT, method="VM.prepare_replica"))
        self.replica = call("VM.get_by_uuid", UUID)
        self.ask_as(self.replica, DISKS, method="VM.set_replica_disks")
        moment = "2024-01-01T00:00:00Z"
        self.ask_as(self.replica, COPIED, moment, method="VM.complete_replica")
        (self.complete,) = call("VM.get_snapshots", self.replica)
        call("VM.set_name_description", self.complete, SECRET)
        other = "0e6f3a52-6c1f-4a53-8f0e-6f5a5d1d9f12"
        call("VM.prepare_replica", other, {**NEW_VM, "name_label": SECRET}, "elsewhere", False)
        self.learn()

    def _own_vm(self, name: str) -> str:
        vm = self.pool.call("VM.create", {**NEW_VM, "name_label": f"{name} {SECRET}"})
        disk = self.pool.call(
            "VDI.create", {**NEW_DISK, "SR": self.pool.sr, "name_label": f"{name} {SECRET}"}
        )
        self.pool.call("VBD.create", {**NEW_DRIVE, "VM": vm, "VDI": disk})
        return str(vm)

    def ask_as(self, *values: Any, method: str) -> Any:
        """Make a call with the account, and return its value; None if it is refused, or takes long."""
        api = self.pool.cluster.masters[0].api
        assert api is not None
        session = [] if method == LOGIN else [self.session]
        call = Call(method=method, parameters=[*session, *values])

        async def make() -> Any:
            try:
                async with asyncio.timeout(10.0):
                    return await api.call(call, PEER)
            except TimeoutError:
                return None

        answer = self.pool.run(make())
        return answer.value if isinstance(answer, Success) else None

    def others(self) -> dict[str, dict[str, Any]]:
        """Return all objects that are not the account's, without what replicas change of them."""
        found = {name: self.pool.records(name) for name in CLASSES}
        own = {
            ref
            for ref, vm in found["VM"].items()
            if vm["held_replica"].get("source") == ACCOUNT and not vm["is_a_snapshot"]
        }
        disks = {vbd["VDI"] for vbd in found["VBD"].values() if vbd["VM"] in own}
        return {
            ref: {key: value for key, value in record.items() if key not in MOVING}
            for records in found.values()
            for ref, record in records.items()
            if ref not in own | disks and record.get("VM") not in own
        }


LOGIN: Final = "session.login_with_password"


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with fuzzed_pool(1, Site) as site:
        yield cast("Site", site)


def changed(before: dict[str, Any], after: dict[str, Any]) -> dict[str, Any]:
    """Return what is not as it was, or not there any more; the account may make more replicas."""
    return {
        ref: {
            key: (record[key], after.get(ref, {}).get(key))
            for key in record
            if record[key] != after.get(ref, {}).get(key)
        }
        for ref, record in before.items()
        if after.get(ref) != record
    }


def test_the_account_has_a_session_and_made_these_replicas(site: Site) -> None:
    assert site.session
    assert site.ask_as(UUID, method="VM.get_by_uuid") == site.replica


def test_the_account_records_resume_points_only_for_its_own_replica(site: Site) -> None:
    for vm in (site.replica, site.complete, site.sent):
        site.ask_as(vm, "0", COPIED, method="VM.set_resume_point")
    points = [site.pool.call("VM.get_resume_points", x) for x in (site.complete, site.sent)]
    assert points == [{}, {}]
    assert site.ask_as(site.replica, method="VM.get_resume_points") == {"0": {"base": COPIED}}


@pytest.mark.parametrize("prefix", ["", "Async."])
def test_no_method_reaches_more_than_incomplete_replicas(site: Site, prefix: str) -> None:
    chance, before = random.Random(prefix), site.others()
    assert SECRET in str(before)
    told, answered = [], set()
    for name, (_, message) in method_table().items():
        if name in LEFT_OUT:
            continue
        first = message.parameters[0].type if message.parameters else None
        victims = site.refs.get(first.name, [""]) if first and first.kind is Kind.REF else [None]
        for victim in [*victims, *[None] * TRIES]:
            values = [typed(site, chance, each.type) for each in message.parameters]
            if victim is not None and values:
                values[0] = victim
            answer = site.ask_as(*values, method=f"{prefix}{name}")
            if answer is not None:
                answered.add(name)
            if SECRET in str(answer) and site.sent not in values:
                told.append((name, values, answer))
    assert told == []
    assert answered <= {*ACCESS_CHECKS}
    assert changed(before, site.others()) == {}
    site.assert_well("calls with the account")


def test_no_route_reaches_more_than_the_disks_of_such_replicas(site: Site) -> None:
    app, before = all_of_http(site), site.others()
    routes = [each for each in app.routes if isinstance(each, Route) and each.path not in CALLS]
    assert len(routes) > 15
    vms = (site.sent, site.complete, site.replica)
    disks = [
        vbd["VDI"] for vbd in site.pool.records("VBD").values() if vbd["VDI"] in site.refs["VDI"]
    ]
    own = [
        site.pool.record("VBD", ref)["VDI"] for ref in site.pool.record("VM", site.replica)["VBDs"]
    ]
    answers = {}
    for route in routes:
        for method in (route.methods or {"GET"}) - {"HEAD", "OPTIONS"}:
            for vm, disk in [*((vm, disks[0]) for vm in vms), *((site.sent, x) for x in disks)]:
                query = {"ref": vm, "vm": vm, "vdi": disk, "session_id": site.session}
                status, body = site.pool.run(asked(app, method, route.path, query))
                assert SECRET not in body, f"{method} {route.path}"
                if status not in REFUSED and not (disk in own and route.path == "/import_raw_vdi"):
                    answers[f"{method} {route.path}"] = status
    public = {path for path in answers if is_public(site, app, path)}
    assert {path: status for path, status in answers.items() if path not in public} == {}
    assert changed(before, site.others()) == {}


def is_public(site: Site, app: Starlette, asked_for: str) -> bool:
    """Whether anybody gets the same."""
    method, _, path = asked_for.partition(" ")
    return bool(site.pool.run(asked(app, method, path, {}))[0] not in REFUSED)


def test_the_account_cannot_exempt_a_replica_from_the_frame_filter(site: Site) -> None:
    uuid, network = "0e6f3a52-6c1f-4a53-8f0e-6f5a5d1d9f13", next(iter(site.pool.records("network")))
    site.ask_as(uuid, NEW_VM, ACCOUNT, method="VM.prepare_replica")
    record = {"VM": site.pool.call("VM.get_by_uuid", uuid), "network": network, "device": "0"}
    settings = {"MAC": "02:00:00:00:00:07", "locking_mode": "locked", "frame_filter_exempt": True}
    vif = site.pool.record("VIF", site.ask_as(record | settings, method="VIF.create"))
    assert (vif["locking_mode"], vif["frame_filter_exempt"]) == ("locked", False)
