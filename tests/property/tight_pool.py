"""A simulated pool whose failover plan many calls could break, and random calls for it."""

import asyncio
import random
from contextlib import suppress
from typing import Any, Final

from host_agent.shell.simulated.machine import SimulatedMachine
from pool_master.core.api.classes import method_table
from pool_master.core.schema.datamodel import MANDATORY, Kind, WireType
from pool_master.core.state.network import BOND_WITH, VLANS_ON
from pool_master.core.state.pool import Pool
from pool_master.core.vm.uninstallation import get_uninstalled_objects
from pool_master.shell.http.calls import Call
from pool_master.shell.http.peers import LocalRoot
from shared.xenapi.refs import NULL
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.property.whole_pool import HOST_MEMORY, WholePool
from vmpool.simulator.clients.client import NEW_VM
from vmpool.simulator.world.cluster import MIB

CALL_TIMEOUT_S: Final = 20.0
POLL_INTERVAL_S: Final = 0.5
POLLS_MAX: Final = 40
MEMORY_FIELDS: Final = ("memory_static_max", "memory_dynamic_max", "memory_dynamic_min")
NUMBERS: Final = (0, 1, 2, 3, 30, 600, 256 * MIB, 512 * MIB, 1024 * MIB, 1536 * MIB)
# Keys and values of maps that decide where a VM can run. "" stands for the UUID of a host.
ENTRIES: Final = (
    *(("allowed-hosts", ""), ("preferred-hosts", ""), ("host", ""), ("start", "blocked")),
    *(("secureboot", "true"), ("firmware", "uefi"), ("videoram", "16"), ("pci", "0/0000:03:00.0")),
    *(("assume_network_is_shared", "true"), ("virtual_size", str(4 * MIB)), ("location", "/new")),
)
FREE_NICS: Final = ("eth6", "eth7", "eth8", "eth9")
TEXTS: Final = ("", "restart", "best-effort", "eth0", "5", "migrate", "0000:03:00.0")
RECORDS: Final[dict[str, dict[str, Any]]] = {
    "VM": NEW_VM,
    "VDI": {**NEW_DISK, "SR": NULL},
    "VBD": {**NEW_DRIVE, "userdevice": "autodetect", "VM": NULL, "VDI": NULL},
    "VIF": {"device": "7", "MAC": "", "VM": NULL, "network": NULL},
    "PBD": {"device_config": {"location": "/new"}, "host": NULL, "SR": NULL},
}


class TightPool(WholePool):
    """Three hosts that tolerate one failure with little spare memory. The same calls give the same refs.

    Each host has a local SR, and only the first has the network xenbr1. The protected VMs are a
    strict anti-affinity pair, a VM on a VLAN that may use only two hosts, and a replicated VM.
    """

    hosts = 3

    async def _begin(self) -> None:
        for host in self.cluster.hosts[1:]:
            host.machine = SimulatedMachine(
                memory_total=HOST_MEMORY, bridges=("xenbr0",), free_interfaces=FREE_NICS
            )
        await super()._begin()

    def __init__(self) -> None:
        super().__init__()
        call, hosts = self.call, list(self.state.hosts)
        local = [self._create_local_sr(host) for host in hosts]
        vlan = call("network.create", {"name_label": "vlan"})
        call("pool.create_VLAN", "eth0", vlan, 5)
        call("network.create", {"name_label": "internal"})
        self.wait(5.0)
        apart, _ = (
            call("VM_group.create", {"name_label": kind, "placement": f"strict_{kind}"})
            for kind in ("anti_affinity", "affinity")
        )
        vms = [self._create_vm(512, self.sr) for _ in range(3)] + [self._create_vm(256, local[2])]
        for vm in vms[:2]:
            call("VM.set_groups", vm, [apart])
        call("VIF.create", {**RECORDS["VIF"], "device": "0", "VM": vms[2], "network": vlan})
        allowed = ",".join(self.state.hosts[host].uuid for host in hosts[:2])
        call("VM.add_to_other_config", vms[2], "allowed-hosts", allowed)
        for vm, number in zip(vms, (1, 2, 0, 2), strict=True):
            call("VM.set_ha_restart_priority", vm, "restart")
            call("VM.start_on", vm, hosts[number], False, False)
        self.complete("VM.replicate", [vms[3], hosts[1], NULL, 3600, 0])
        self._add_unprotected_objects(vms[0], local)
        self._add_rare_objects(vms[1], vlan)
        call("pool.enable_ha", [], {})
        call("pool.set_ha_host_failures_to_tolerate", self.state.record.ref, 1)

    @property
    def state(self) -> Pool:
        """The leader's state."""
        return self.cluster.masters[0].pool

    def _create_local_sr(self, host: str) -> str:
        where = {"location": f"/local/{len(self.state.srs)}"}
        return str(self.call("SR.create", host, where, "0", "local", "", "file", "user", False, {}))

    def _create_vm(self, mib: int, sr: str) -> str:
        vm = self.call("VM.create", {**NEW_VM, **dict.fromkeys(MEMORY_FIELDS, str(mib * MIB))})
        self._add_disk(vm, sr)
        return str(vm)

    def _add_disk(self, vm: str, sr: str) -> None:
        disk = self.call("VDI.create", {**NEW_DISK, "SR": sr})
        self.call("VBD.create", {**RECORDS["VBD"], "VM": vm, "VDI": disk})

    def _add_unprotected_objects(self, protected: str, local: list[str]) -> None:
        """Add a running, a suspended and two halted VMs, a snapshot, and unused disks and drives."""
        call, hosts = self.call, list(self.state.hosts)
        suspended, running = self._create_vm(1536, self.sr), self._create_vm(1024, local[0])
        call("VM.start", suspended, False, False)
        call("VM.suspend", suspended)
        call("VM.start_on", running, hosts[0], False, False)
        self._create_vm(1536, self.sr)
        self._create_vm(128, self.sr)
        drive = {**RECORDS["VBD"], "VM": protected, "type": "CD", "mode": "RO", "empty": True}
        call("VBD.create", drive)
        call("VM.snapshot", protected, "snapshot")
        self._add_disk(protected, self.sr)
        for sr in local:
            call("VDI.create", {**NEW_DISK, "SR": sr})

    def _add_rare_objects(self, protected: str, network: str) -> None:
        """Add the objects without which some operations would always be refused."""
        call, hosts = self.call, list(self.state.hosts)
        call("pool.set_suspend_image_SR", self.state.record.ref, self.sr)
        paused, suspended, template = (self._create_vm(128, self.sr) for _ in range(3))
        call("VTPM.create", template, False)
        call("VM.set_is_a_template", template, True)
        disk = call("VDI.create", {**NEW_DISK, "SR": self.sr})
        drive = {**RECORDS["VBD"], "VM": suspended, "VDI": disk, "type": "CD", "mode": "RO"}
        call("VBD.create", drive)
        call("VBD.create", drive | {"VM": template})
        call("VM.start_on", paused, hosts[0], True, False)
        call("VM.start", suspended, False, False)
        call("VM.suspend", suspended)
        call("VIF.create", {**RECORDS["VIF"], "VM": protected, "network": network})
        _, unplugged = (self._create_local_sr(hosts[0]) for _ in range(2))
        call("PBD.unplug", *call("SR.get_PBDs", unplugged))
        for host in hosts[:2]:
            call("PIF.scan", host)
        free = [
            x.ref
            for x in self.state.pifs.values()
            if x.device in FREE_NICS[2:] and x.host == hosts[1]
        ]
        call(
            "Bond.create",
            call("network.create", {"name_label": "bonded"}),
            free,
            "",
            "active-backup",
            {},
        )

    def complete(self, method: str, values: list[Any]) -> None:
        """Make a call, which may fail, and wait for a limited time until no operation is left."""
        api = self.cluster.masters[0].api
        assert api is not None
        call = Call(method=method, parameters=[self._ref, *values])
        with suppress(TimeoutError):
            self.run(asyncio.wait_for(api.call(call, LocalRoot()), CALL_TIMEOUT_S))
        for _ in range(POLLS_MAX):
            sequence = self.state.sequence
            self.wait(POLL_INTERVAL_S)
            if sequence == self.state.sequence and not self.state.operations:
                return


def draw_parameters(pool: Pool, method: str, chance: random.Random) -> list[Any]:
    """Return wire values for a call that names existing objects, and is often valid."""
    parameters = method_table()[method][1].parameters
    mandatory = sum(each.default is MANDATORY for each in parameters)
    key, text = chance.choice(ENTRIES)
    entry = {"key": key, "value": text or chance.choice(list(pool.hosts.values())).uuid}
    values: list[Any] = []
    for each in parameters[
        : chance.choice((mandatory, chance.randint(mandatory, len(parameters))))
    ]:
        is_entry = ".add_to_" in method and each.name in entry
        values.append(entry[each.name] if is_entry else _draw(pool, each.type, chance))
    if method == "VM.install":
        values[0] = chance.choice([NULL, *(x.ref for x in pool.vms.values() if x.is_a_snapshot)])
        values[1] = {"name_label": "new", "ha_restart_priority": "restart"}
        values[1] |= {"memory_static_max": str(256 << 20)} if values[0] == NULL else {}
    if method == "Bond.create":
        host = chance.choice(list(pool.hosts))
        pifs = [x for x in pool.pifs.values() if x.host == host and x.physical]
        pifs = [
            x for x in pifs if not any(pool.linked_refs(y, x.ref) for y in (BOND_WITH, VLANS_ON))
        ]
        values[1:] = [x.ref for x in chance.sample(pifs, min(2, len(pifs)))], ""
        unconnected = [x for x in pool.networks if not pool.linked_refs("network.PIFs", x)]
        values[0] = chance.choice([values[0], *unconnected])
    if method == "VM.uninstall" and values[0] in pool.vms:
        confirmed = get_uninstalled_objects(pool, pool.vms[values[0]])
        values[1] = {vm: list(disks) for vm, disks in confirmed.items()}
    return values


def _draw_ref(pool: Pool, class_name: str, chance: random.Random) -> str:
    refs = list(pool.tables.get(class_name, ()))
    if class_name == "VM":
        vms = pool.vms.values()
        refs = [
            x.ref for x in vms if not x.is_control_domain and pool.linked_refs("VM.VBDs", x.ref)
        ]
    return chance.choice(refs or [NULL])


def _draw_map(pool: Pool, kind: WireType, chance: random.Random) -> dict[str, Any]:
    assert kind.key is not None
    assert kind.item is not None
    if chance.random() < 0.3:
        return {}
    if kind.key.kind is not Kind.STRING or kind.item.kind is not Kind.STRING:
        return {_draw(pool, kind.key, chance): _draw(pool, kind.item, chance)}
    (key, text), host = chance.choice(ENTRIES), chance.choice(list(pool.hosts.values()))
    return {key: text or (host.ref if key == "host" else host.uuid)}


def _draw(pool: Pool, kind: WireType, chance: random.Random) -> Any:
    match kind.kind:
        case Kind.REF:
            return _draw_ref(pool, kind.name, chance)
        case Kind.MAP:
            return _draw_map(pool, kind, chance)
        case Kind.SET:
            assert kind.item is not None
            return [_draw(pool, kind.item, chance) for _ in range(chance.randrange(3))]
        case Kind.RECORD:
            record = RECORDS.get(kind.name, {"name_label": "new"})
            return {k: _draw_ref(pool, k, chance) if v == NULL else v for k, v in record.items()}
        case Kind.ENUM:
            assert kind.enum is not None
            return str(chance.choice(list(kind.enum)).value)
        case other:
            return chance.choice(_PLAIN_VALUES.get(other, TEXTS))


_PLAIN_VALUES: Final[dict[Kind, tuple[Any, ...]]] = {
    Kind.INT: tuple(map(str, NUMBERS)),
    Kind.FLOAT: (0.5, 2.0),
    Kind.BOOL: (False, True),
}
