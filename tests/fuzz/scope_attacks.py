"""The calls with which a scoped user attacks VMs outside the scope."""

import random
from collections.abc import Callable, Iterator
from typing import Any, Final

from pool_master.core.rules.access.rights import PUBLIC, ids_in
from pool_master.core.schema.datamodel import ApiMethod, Kind, Parameter
from pool_master.core.state.pool import TABLE_OF_CLASS
from shared.alerts.alert_type import ROUTINE
from shared.xenapi.enums import Role
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE, typed
from tests.support.scopes import SECRET, WEB, Teams, User
from vmpool.simulator.clients.client import NEW_VM

# They end the session, or wait; test_scoped_events.py has the latter.
LEFT_OUT: Final = ("session.logout", "session.login_with_password", "event.next")
# Time changes these, and so does what Anna does with her own.
MOVING: Final = (
    *("last_updated", "VCPUs_utilisation", "memory_free", "physical_utilisation"),
    *("virtual_allocation", "resident_VMs", "VIFs", "VDIs", "allowed_operations"),
)


class Attack:
    """Anna, and the objects of others: a running VM and a halted one with all that VMs can have, and a disk without a VM."""

    def __init__(self, teams: Teams) -> None:
        self.teams, call = teams, teams.pool.call
        self.anna: User = teams.user("anna", Role.VM_POWER_ADMIN, WEB)
        own = {*self.objects()} - self._made_with(teams.db) - self._made_with(teams.vm)
        group = call("VM_group.create", {"name_label": SECRET, "placement": "normal"})
        halted = teams.new_vm(f"{SECRET} halted")
        call("VM.set_groups", halted, [group])
        call("VTPM.create", halted, False)
        call("VM.snapshot", halted, f"{SECRET} snapshot")
        call("VDI.create", {**NEW_DISK, "SR": teams.pool.sr, "name_label": SECRET})
        call("task.create", SECRET, "")
        call("Async.VM.start", teams.db, False, False)
        uuid = call("VM.get_uuid", teams.db)
        (pool,) = teams.pool.records("pool").values()
        call("message.create", "NOTE", "3", "VM", uuid, SECRET)
        call("message.create", "NOTE", "3", "Pool", pool["uuid"], f"{SECRET} is late")
        call("VM.add_to_other_config", teams.web, "talks-to", f"{uuid},{teams.db}")
        teams.pool.wait(30.0)
        everything = self.objects()
        self.foreign = {ref: x for ref, x in everything.items() if ref not in own}
        self.public = [ref for ref, (name, _) in everything.items() if name in PUBLIC]
        self.public += [
            *teams.templates,
            *(x["control_domain"] for x in teams.pool.records("host").values()),
        ]
        self.ids = {*ids_in([(ref, x["uuid"]) for ref, (_, x) in self.foreign.items()])}
        self.before = self.of_others()

    def _made_with(self, vm: str) -> set[str]:
        record = self.teams.pool.record("VM", vm)
        return {vm, record["metrics"], *record["VBDs"], *record["VIFs"], self.teams.disk_of(vm)}

    def objects(self) -> dict[str, tuple[str, dict[str, Any]]]:
        """Return all objects with their classes."""
        records = self.teams.pool.records
        return {ref: (name, x) for name in TABLE_OF_CLASS for ref, x in records(name).items()}

    def of_others(self) -> dict[str, Any]:
        """Return the state that the scoped user Anna must not change."""
        now = self.objects()
        return {
            ref: {
                key: value
                for key, value in now[ref][1].items()
                if key not in MOVING
                or (ref in self.foreign and key in {"VIFs", "allowed_operations"})
            }
            for ref in (*self.foreign, *self.public)
            if ref in now and not _may_expire(*now[ref])
        }

    def told(self, answer: object, given: object) -> list[str]:
        """Return the secrets that a response discloses, except those that the request contained."""
        named = self.ids.intersection(ids_in(str(answer))).difference(ids_in(str(given)))
        return [*named, *([SECRET] if SECRET in str(answer) and SECRET not in str(given) else [])]

    def own(self) -> dict[str, str]:
        """Return a new halted VM of Anna's, and its parts, by class."""
        teams = self.teams
        vm = teams.new_vm("own", tags=["web"])
        record = teams.pool.record("VM", vm)
        parts = {"VBD": record["VBDs"][0], "VIF": record["VIFs"][0], "VDI": teams.disk_of(vm)}
        return {"VM": vm, **parts}

    def victims(self, class_name: str) -> list[str]:
        """Return the objects of a class that are not Anna's; of public ones a few."""
        teams = self.teams
        foreign = [ref for ref, (name, _) in self.foreign.items() if name == class_name]
        if class_name == "VM":
            return [*foreign, teams.templates[0], self.public[-1]]
        return foreign or teams.refs.get(class_name, [])[:2]


def _may_expire(class_name: str, record: dict[str, Any]) -> bool:
    """Return whether the pool may evict this object when it reaches its limit for the class."""
    if class_name == "message":
        return int(record["priority"]) >= ROUTINE
    return class_name == "task" and record["status"] != "pending"


def variants(attack: Attack, parameter: Parameter, own: dict[str, str]) -> list[Any]:  # noqa: PLR0911 - one return a case
    """Return values of a parameter that name something of others."""
    kind, db = parameter.type, attack.teams.db
    uuid, disk = attack.foreign[db][1]["uuid"], attack.teams.disk_of(db)
    match kind.kind:
        case Kind.REF:
            return attack.victims(kind.name)
        case Kind.STRING:
            return [db, uuid, SECRET, "true"]
        case Kind.SET if kind.item and kind.item.kind is Kind.REF:
            return [attack.victims(kind.item.name)]
        case Kind.SET:
            return [["*"], [db]]
        case Kind.MAP:
            return [{}, {db: uuid}, {"ref": db}, {"vm": [], "vdi": [], "sr": [], "task": []}]
        case Kind.RECORD:
            drives = [
                {**NEW_DRIVE, "userdevice": "3", "VM": vm, "VDI": vdi}
                for vm, vdi in (
                    (own["VM"], disk),
                    (db, own["VDI"]),
                    (attack.teams.templates[0], own["VDI"]),
                )
            ]
            nic = attack.teams.pool.record("VIF", attack.foreign[db][1]["VIFs"][0])
            return [*drives, {**nic, "device": "3", "MAC": ""}, {**NEW_VM, "tags": ["db"]}]
        case _:
            return []


def calls_of(attack: Attack, message: ApiMethod, own: dict[str, str]) -> Iterator[list[Any]]:
    """Yield parameters that are Anna's own, and then with each in turn of others."""
    chance = random.Random(message.name)

    def harmless(parameter: Parameter) -> Any:
        kind = parameter.type
        plain: dict[Kind, Any] = {Kind.STRING: "", Kind.MAP: {}, Kind.SET: [], Kind.INT: "1"}
        plain[Kind.DATETIME] = "19700101T00:00:00Z"
        if kind.kind is Kind.REF and kind.name in own:
            return own[kind.name]
        if kind.kind in plain:
            return plain[kind.kind]
        # A random value may be another team's name, which Anna's own task would then repeat.
        values = (typed(attack.teams, chance, kind) for _ in range(100))
        return next(value for value in values if SECRET not in str(value))

    values = [harmless(each) for each in message.parameters]
    for number, parameter in enumerate(message.parameters):
        for value in variants(attack, parameter, own):
            # Else she would put that name into an object or task of her own.
            if value != SECRET or not (message.decide or message.has_async):
                yield [*values[:number], value, *values[number + 1 :]]
    yield values


async def at_once(work: Callable[..., Any], *values: Any, **named: Any) -> Any:
    """Do without a thread, for which virtual time would not wait."""
    return work(*values, **named)
