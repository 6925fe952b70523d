"""Hostile numbers and keys from a scoped user harm neither the pool nor other VMs (I35).

API methods, parameters, record fields and map keys come from the registries, so new ones are tested
automatically. The controllers run after every accepted value. Finally a host fails, and all
protected VMs of other users must restart.
"""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import pytest

from pool_master.core.api.classes import CLASS_BY_NAME, CLASSES, method_table
from pool_master.core.api.guards.scoped_access import is_scoped
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.schema.datamodel import Field, Kind, Parameter, Qualifier, WireType
from pool_master.core.schema.marshal import INT64
from pool_master.shell.http import jsonrpc, xmlrpc
from pool_master.shell.http.calls import Call, Failure, Success
from pool_master.shell.leader.reconcile_loop import CONTROLLERS
from pool_master.shell.log.writer import Proposal, Writer
from shared.limits.quotas import POOL
from shared.protocol.codec import datetime_from_us, encode
from shared.protocol.messages import StartDomain
from shared.settings.definitions import SETTINGS
from shared.xenapi import vm_keys
from shared.xenapi.enums import Role
from tests.fuzz.inputs import FLOATS, INTEGERS, NUMBER_TEXTS, TIMES
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.fuzz.scope_attacks import LEFT_OUT, Attack, calls_of
from tests.support.repetitions import shortened
from tests.support.scopes import SECRET, WEB, Teams, two_teams
from vmpool.simulator.clients.client import NEW_VM

MIB: Final = 1 << 20
SMALL: Final = {
    f"memory_{x}": str(64 * MIB) for x in ("static_min", "static_max", "dynamic_min", "dynamic_max")
}
MASTER: Final = ev.Actor(ev.ActorKind.MASTER, "test")
FAILOVER_S_MAX: Final = 300
# Calls that would end the VM whose protection is part of the attack.
ENDING: Final = (
    "shutdown",
    "suspend",
    "destroy",
    "uninstall",
    "pool_migrate",
    "set_tags",
    "remove_tags",
)
OTHER_KEYS: Final = {
    "other_config": sorted(
        {x.key for x in SETTINGS}
        | {x for name, x in vars(vm_keys).items() if name.isupper() and isinstance(x, str)}
        | {"auto_poweron", "disks", "mac_seed"}
    ),
    "platform": ["vga", "nic_type", "device-model", "nested-virt", "vcpu-unrestricted", "vtpm"],
    "HVM_boot_params": ["firmware", "order"],
}
# The user can end the failover plan by blocking the start of a protected VM in the scope.
PLAN: Final = ("ha_plan_exists_for", "ha_overcommitted")
OWNED_CLASSES: Final = ("VM", "VDI", "VBD", "VIF", "VTPM", "VM_group")
# These fields change when a VM restarts on another host.
RESTARTING: Final = ("resident_on", "domid", "consoles", "guest_metrics", "last_booted_record")


class NumberAttack(Attack):
    """A pool with high availability, in which a scoped vm-admin has VMs beside those of others."""

    def __init__(self, teams: Teams) -> None:
        call = teams.pool.call
        self.failing, self.surviving = teams.refs["host"]
        (pool,) = teams.refs["pool"]
        call("VM.start_on", teams.db, self.failing, False, False)
        # The user's protected VM is larger and earlier in the order, so it is placed first.
        self.protected = teams.new_vm(
            "protected", tags=["web"], **dict.fromkeys(SMALL, str(610 * MIB))
        )
        call("VM.start_on", self.protected, self.failing, False, False)
        call("VM.set_order", teams.db, "5")
        for vm in (teams.db, self.protected):
            call("VM.set_ha_restart_priority", vm, "restart")
        call("pool.enable_ha", [], {"timeout": "10"})
        call("pool.set_ha_host_failures_to_tolerate", pool, "1")
        super().__init__(teams)
        self.anna = teams.user("mallory", Role.VM_ADMIN, WEB)
        self.accepted: set[str] = set()
        teams.learn()

    @property
    def writer(self) -> Writer:
        """The leader's writer."""
        assert self.teams.api.leader.services is not None
        return self.teams.api.leader.services.writer

    def parts_of(self, vm: str) -> dict[str, str]:
        """Return a VM and its first devices, by class."""
        record = self.teams.pool.record("VM", vm)
        parts = {"VBD": record["VBDs"][0], "VIF": record["VIFs"][0], "VDI": self.teams.disk_of(vm)}
        return {"VM": vm, **parts, "SR": self.teams.pool.sr, "network": self.teams.network}

    def send(self, name: str, values: list[Any]) -> None:
        """Make one call, and run the controllers if it has changed the pool."""
        sequence, said = self.writer.pool.sequence, f"{name}{values!r:.600}"
        answer = self.anna.try_call(name, *values)
        if isinstance(answer, Failure):
            assert answer.description[0] != "INTERNAL_ERROR", f"{said}\n{self.teams.defects}"
        elif isinstance(answer, Success):
            self.accepted.add(name)
            assert_serializable(name, answer)
        if self.writer.pool.sequence != sequence:
            self.run_controllers(said)

    def run_controllers(self, after: str) -> None:
        """Run every controller, and build the commands for the hosts."""
        pool, now = self.writer.pool, datetime_from_us(self.writer.pool.time_us)
        context = Context(command_id="controllers", now=now, actor=MASTER, label="test")
        for controller in CONTROLLERS:
            encode(controller.decide(pool, context))
        encode([command for _, command in plan_all_commands(pool)])
        self.teams.assert_well(after)

    def store_unchecked(self, event: ev.Event) -> None:
        """Append an event without checks, as an older version could."""
        identity = f"old/{self.writer.pool.sequence}"
        self.teams.pool.run(
            self.writer.submit(Proposal(lambda _: [event], MASTER, identity, "old"))
        )
        self.run_controllers(repr(event))

    def changes(self) -> list[tuple[str, str, Any]]:
        """Return the reference, field and new value of each change to the objects of others."""
        after = self.of_others()
        assert [record for ref, record in self.before.items() if ref not in after] == []
        fields = (
            (ref, key) for ref, record in self.before.items() for key in record if key not in PLAN
        )
        return [
            (x, key, after[x][key]) for x, key in fields if after[x][key] != self.before[x][key]
        ]

    def assert_failover(self) -> None:
        """Fail a host, and check the objects of other users before and after their restart."""
        teams, pool = self.teams, self.teams.pool
        assert self.changes() == []
        uuid = pool.record("host", self.failing)["uuid"]
        pool.cluster.cut_power(next(x for x in pool.cluster.hosts if x.uuid == uuid))
        for _ in range(FAILOVER_S_MAX // 5):
            pool.wait(5.0)
            record = pool.record("VM", teams.db)
            if (record["power_state"], record["resident_on"]) == ("Running", self.surviving):
                break
        else:
            pytest.fail(f"{SECRET} was not restarted: {pool.call('event.get_reasons', teams.db)}")
        for ref, key, value in self.changes():
            if ref in self.foreign and self.foreign[ref][0] in OWNED_CLASSES:
                assert (ref, key in RESTARTING) == (teams.db, True), (ref, key, value)
        for name in CLASS_BY_NAME.keys() & teams.refs.keys():
            assert_serializable(f"{name}.get_all_records", Success(pool.records(name)))
        teams.assert_well("the failover")


@contextmanager
def number_attack(seed: int) -> Iterator[NumberAttack]:
    with two_teams(seed) as teams:
        yield NumberAttack(teams)


def assert_serializable(name: str, answer: Success) -> None:
    xmlrpc.encode_response(name, answer)
    call = Call(method=name, parameters=[])
    jsonrpc.encode_response(jsonrpc.JsonRequest(call=call, request_id=1, is_version_2=True), answer)


def hostile_values(kind: WireType, field: Field | None = None, *more: Parameter) -> list[Any]:
    """Return the hostile values of a type, including the bounds of its range."""
    ranges = [x.range for x in (field, *more) if x and x.range]
    bounds = [x for r in ranges for x in (r.minimum - 1, r.minimum, r.maximum, r.maximum + 1)]
    match kind.kind:
        case Kind.INT:
            return [*map(str, (*INTEGERS, *bounds)), *FLOATS]
        case Kind.FLOAT:
            return [*FLOATS, *bounds]
        case Kind.DATETIME:
            return [*TIMES]
        case Kind.SET if kind.item:
            return [[value] for value in hostile_values(kind.item, field, *more)]
        case Kind.MAP if field and kind.key and kind.key.kind is Kind.STRING:
            keys = (*(field.keys or ()), *OTHER_KEYS.get(field.name, ()))
            return [{key: text} for key in keys for text in NUMBER_TEXTS]
        case _:
            return []


def hostile_records(class_name: str, own: dict[str, str]) -> Iterator[dict[str, Any]]:
    plain: dict[str, dict[str, Any]] = {
        "VM": {**NEW_VM, **SMALL, "tags": ["web"]},
        "VDI": {**NEW_DISK, "SR": own["SR"]},
        "VBD": {**NEW_DRIVE, "userdevice": "autodetect", "VM": own["VM"], "VDI": own["VDI"]},
        "VIF": {"VM": own["VM"], "network": own["network"], "device": "1"},
    }
    for field in CLASS_BY_NAME[class_name].fields:
        for value in hostile_values(field.type, field) if _is_given(field) else ():
            yield {**plain.get(class_name, {}), field.name: value}


def _is_given(field: Field) -> bool:
    return field.qualifier is not Qualifier.RUNTIME and bool(field.path)


def hostile_calls(attack: NumberAttack, name: str, own: dict[str, str]) -> Iterator[list[Any]]:
    """Yield the parameters of a message: harmless ones, then each in turn with hostile values."""
    model, message = method_table()[name]
    field = model.field(
        message.name.removeprefix("set_").removeprefix("add_to_").removesuffix("_live")
    )
    *_, values = calls_of(attack, message, own)
    yield values
    if field and [x.name for x in message.parameters] == ["self", "key", "value"]:
        entries = (entry for x in hostile_values(field.type, field) for entry in x.items())
        yield from ([values[0], *entry] for entry in entries)
        return
    for number, parameter in enumerate(message.parameters):
        kind = parameter.type
        is_record = kind.kind is Kind.RECORD
        for x in (
            hostile_records(kind.name, own) if is_record else hostile_values(kind, field, parameter)
        ):
            yield [*values[:number], x, *values[number + 1 :]]


def attack_with_every_message(attack: NumberAttack, seed: int, calls_max: int) -> None:
    """Send every message for a halted VM and for a protected one, each at most `calls_max` times."""
    chance, teams = random.Random(seed), attack.teams
    protected, halted = attack.parts_of(attack.protected), None
    names = [name for name in method_table() if name not in LEFT_OUT and name != "event.from"]
    for name in chance.sample(names, len(names)):
        message = method_table()[name][1]
        halted = halted or attack.parts_of(teams.new_vm("own", tags=["web"], **SMALL))
        is_possible = is_scoped(name) and message.decide is not None
        is_ending = message.name.endswith(ENDING)
        for own in (halted, protected) if is_possible and not is_ending else (halted,):
            calls = list(hostile_calls(attack, name, own))
            for values in chance.sample(
                calls, min(len(calls), calls_max if is_scoped(name) else 1)
            ):
                attack.send(name, values)
                if name == "VM.create" or (
                    own is halted and name in attack.accepted and len(calls) > 1
                ):
                    start_and_stop(attack, name, own)
        if is_possible and (is_ending or message.operation) and name in attack.accepted:
            halted = None
    assert {"VM.set_platform", "VM.set_other_config", "VM.start"} & attack.accepted


def take_reserved_memory(attack: NumberAttack) -> None:
    """Hide the protected VM from the failover plan, fill the surviving host, and show it again."""
    vm, teams = attack.protected, attack.teams
    attack.send("VM.set_platform", [vm, {"vga": "unknown"}])
    attack.send("VM.set_blocked_operations", [vm, {"start": "", "start_on": ""}])
    for _ in range(3):
        filler = teams.pool.call("VM.create", {**NEW_VM, "tags": ["web"]})
        teams.pool.call("VM.set_affinity", filler, attack.surviving)
        attack.send("VM.start", [filler, False, False])
    attack.send("VM.set_platform", [vm, {}])
    attack.send("VM.set_blocked_operations", [vm, {}])


def start_and_stop(attack: NumberAttack, name: str, own: dict[str, str]) -> None:
    """Start the VM that a call has changed or created, so that its values reach a host."""
    vm = [*attack.writer.pool.vms][-1] if name == "VM.create" else own["VM"]
    attack.send("VM.start", [vm, False, False])
    attack.send("VM.hard_shutdown", [vm])


def attack_with_old_values(attack: NumberAttack, seed: int, values_max: int) -> None:
    """Store values that no setter accepts any more in all fields of the user's objects."""
    chance = random.Random(seed)
    halted = attack.parts_of(attack.teams.new_vm("own", tags=["web"], **SMALL))
    for own in (halted, attack.parts_of(attack.protected)):
        for model in (x for x in CLASSES if x.name in {"VM", "VDI", "VBD", "VIF"}):
            for field in (x for x in model.fields if _is_given(x) and (x.range or x.keys)):
                # The memory of a running VM could never exceed that of its host.
                if own is not halted and field.name.startswith("memory_"):
                    continue
                values = _storable(field)
                for value in chance.sample(values, min(len(values), values_max)):
                    where = {
                        "object_class": model.name,
                        "ref": own[model.name],
                        "field": field.name,
                    }
                    attack.store_unchecked(ev.FieldSet(**where, value=value))
                    if own is halted:
                        start_and_stop(attack, field.name, own)
                if own is halted:
                    attack.send("VM.clone", [own["VM"], "clone"])


def _storable(field: Field) -> list[Any]:
    integers = [x for x in INTEGERS if x in INT64]
    by_kind: dict[Kind, list[Any]] = {Kind.INT: integers, Kind.FLOAT: [1e308, -1e308]}
    by_kind[Kind.SET] = [[x] for x in integers]
    return by_kind.get(field.type.kind) or hostile_values(field.type, field)


def test_protected_vms_restart_after_hostile_numbers_from_a_scoped_user() -> None:
    with number_attack(1) as attack:
        attack_with_every_message(attack, 1, calls_max=2)
        attack_with_old_values(attack, 1, values_max=1)
        attack.assert_failover()


def test_a_users_start_has_that_owner_and_a_restart_belongs_to_the_pool() -> None:
    with number_attack(1) as attack:
        owners = list[str]()

        def note_starts(_commit: object) -> None:
            commands = (command for _, command in plan_all_commands(attack.writer.pool))
            owners.extend(x.owner for x in commands if isinstance(x.action, StartDomain))

        attack.writer.listeners.append(note_starts)
        start_and_stop(attack, "", {"VM": attack.teams.new_vm("own", tags=["web"], **SMALL)})
        assert set(owners) == {"mallory"}
        owners.clear()
        attack.assert_failover()
        assert set(owners) == {POOL}


def test_a_scoped_user_cannot_take_the_memory_that_is_reserved_for_restarts() -> None:
    with number_attack(1) as attack:
        take_reserved_memory(attack)
        attack.assert_failover()


@pytest.mark.nightly
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("seed", range(2, 2 + shortened(4)))
@pytest.mark.parametrize("has_old_values", [False, True])
def test_protected_vms_restart_after_all_hostile_numbers(
    seed: int, *, has_old_values: bool
) -> None:
    with number_attack(seed) as attack:
        if has_old_values:
            attack_with_old_values(attack, seed, values_max=1_000)
        else:
            attack_with_every_message(attack, seed, calls_max=300)
            take_reserved_memory(attack)
        attack.assert_failover()
