"""An in-process pool that receives arbitrary input from clients and a stolen host key.

No input may crash a component, or cause an internal error in a log or a response. The pool must
still work afterwards.
"""

import asyncio
import random
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

import structlog
from msgspec.structs import replace

from pool_master.core.api.classes import method_table
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.schema.datamodel import Kind, Parameter, WireType
from pool_master.core.schema.sizes import NAME_BYTES_MAX, OBJECT_BYTES_MAX, VALUE_BYTES_MAX
from pool_master.shell.http import jsonrpc, xmlrpc
from pool_master.shell.http.calls import Call, Failure, Success
from pool_master.shell.http.peers import LocalRoot
from shared.protocol.codec import encode
from shared.protocol.messages import (
    CommandFailed,
    CommandProgressed,
    CommandSucceeded,
    HostCommand,
    HostInventory,
    HostReport,
    LeaseRequest,
    ReportBatch,
    ReportBody,
)
from shared.xenapi.refs import NULL, HostRef
from tests.fuzz.inputs import (
    FLOATS,
    INTEGERS,
    TEXTS,
    TIMES,
    damaged,
    json_value,
    text,
    texts_in,
    value_of,
)
from tests.property.whole_pool import WholePool
from vmpool.simulator.clients.client import NEW_VM
from vmpool.simulator.memory.bus import MemoryBus
from vmpool.simulator.runs.simulation import reported_internal_errors

CALL_S_MAX: Final = 0.5
CLASSES: Final = ("VM", "host", "SR", "VDI", "VBD", "VIF", "network", "pool", "PBD", "task")
NEW_DISK: Final[dict[str, Any]] = {
    "name_label": "disk",
    "virtual_size": "4194304",
    "type": "user",
    "sharable": False,
    "read_only": False,
    "other_config": {},
}
NEW_DRIVE: Final[dict[str, Any]] = {
    "userdevice": "0",
    "bootable": True,
    "mode": "RW",
    "type": "Disk",
    "empty": False,
    "other_config": {},
    "qos_algorithm_type": "",
    "qos_algorithm_params": {},
}
# The largest texts that are taken, for a name and for another value, and one that is not.
LARGEST: Final = tuple(
    "x" * size for size in (NAME_BYTES_MAX - 10, VALUE_BYTES_MAX - 20, VALUE_BYTES_MAX + 1)
)
# Nearly fills an object.
MUCH: Final = {"x": "x" * (OBJECT_BYTES_MAX - 8_000)}
# These methods block, or end the session that the next input needs.
# After pool.declare_rewound, the pool would refuse most other calls.
LEFT_OUT: Final = (
    *("event.from", "event.next", "session.logout", "session.login_with_password"),
    "pool.declare_rewound",
)


class FuzzedPool:
    """The pool, what is known of it, and the defects that were logged."""

    def __init__(self, seed: int) -> None:
        self.pool = WholePool(seed)
        self.defects: list[str] = []
        structlog.configure(
            logger_factory=structlog.ReturnLoggerFactory(), processors=[self._listen]
        )
        self.vm = self.pool.call("VM.create", {**NEW_VM, "name_label": "kept"})
        self.thief, self.other = self.pool.cluster.hosts
        hosts = self.pool.records("host")
        (self.thief_ref,) = (ref for ref, x in hosts.items() if x["uuid"] == self.thief.uuid)
        vms = self.pool.records("VM")
        self.templates = [ref for ref, vm in vms.items() if vm["is_a_template"]]
        disk = self.pool.call("VDI.create", {**NEW_DISK, "SR": self.pool.sr})
        self.pool.call("VBD.create", {**NEW_DRIVE, "VM": self.vm, "VDI": disk})
        self.bus = MemoryBus(self.pool.cluster.broker, "thief")
        self.sequence = 1_000
        self.learn()

    def _listen(self, _logger: Any, _method: str, event: Any) -> Any:
        if event.get("exc_info"):
            self.defects.append(f"{event}\n{''.join(traceback.format_exception(sys.exception()))}")
        raise structlog.DropEvent

    def learn(self) -> None:
        """Read what there is, so that inputs name it."""
        records = {name: self.pool.records(name) for name in CLASSES}
        found = {each for each in texts_in(records) if 0 < len(each) < 60}
        self.known = sorted(found)
        self.refs = {name: sorted(of_class) for name, of_class in records.items()}

    def ask(self, call: Call) -> Success | Failure | None:
        """Make a call, and return its answer; None if it takes long."""
        api = self.pool.cluster.masters[0].api
        assert api is not None

        async def make() -> Success | Failure | None:
            with suppress(TimeoutError):
                async with asyncio.timeout(CALL_S_MAX):
                    return await api.call(call, LocalRoot())
            return None

        answer: Success | Failure | None = self.pool.run(make())
        return answer

    def commands(self) -> list[HostCommand]:
        """Return what the stolen host is to do now."""
        api = self.pool.cluster.masters[0].api
        assert api is not None
        assert api.leader.services is not None
        pool = api.leader.services.writer.pool
        own = pool.host_of_uuid(self.thief.uuid)
        return [command for host, command in plan_all_commands(pool) if own and host == own.ref]

    def assert_well(self, what: object) -> None:
        """Check that nothing has died or failed by a defect."""
        api = self.pool.cluster.masters[0].api
        assert api is not None
        pool = api.leader.followed_pool()
        own = (
            f"{pool.hosts[HostRef(self.thief_ref)].name_label}: "  # The thief may say so of itself.
        )
        told = [text for text in reported_internal_errors(pool) if not text.startswith(own)]
        wrong = [*self.defects, *self.pool.cluster.internal_errors, *told]
        assert not wrong, f"{str(what)[:3_000]}\n\n{wrong[0]}"

    def assert_works(self) -> None:
        """Check that the other host still runs a guest, and that its reports are heard."""
        hosts = self.pool.records("host")
        (other,) = (ref for ref, host in hosts.items() if host["uuid"] == self.other.uuid)
        self.pool.call("VM.start_on", self.vm, other, False, False)
        assert self.pool.record("VM", self.vm)["power_state"] == "Running"
        self.pool.call("VM.hard_shutdown", self.vm)
        self.assert_well("afterwards")


@contextmanager
def fuzzed_pool(seed: int, kind: type[FuzzedPool] = FuzzedPool) -> Iterator[FuzzedPool]:
    """Run a pool for the block."""
    fuzzed = kind(seed)
    try:
        yield fuzzed
    finally:
        fuzzed.pool.close()


def begin_operation(fuzzed: FuzzedPool, chance: random.Random) -> None:
    """Give the stolen host something to do."""

    def some(name: str) -> str:
        return chance.choice(fuzzed.refs[name] or (NULL,))

    thief = fuzzed.thief_ref
    vms = [ref for ref in fuzzed.refs["VM"] if ref not in fuzzed.templates]
    vm, disk = chance.choice(vms or (NULL,)), {**NEW_DISK, "SR": fuzzed.pool.sr}
    name, *parameters = chance.choice(
        (
            ("VM.start_on", vm, thief, False, False),
            ("VM.start_on", vm, thief, False, False),
            ("VM.clean_reboot", vm),
            ("VM.hard_shutdown", vm),
            ("VM.suspend", vm),
            ("VM.resume_on", vm, thief, False, False),
            ("VM.pool_migrate", vm, some("host"), {}),
            ("VM.snapshot", vm, "snapshot"),
            ("VM.checkpoint", vm, "checkpoint"),
            ("VM.clone", vm, "clone"),
            ("VM.set_other_config", vm, MUCH),
            ("VDI.set_other_config", some("VDI"), MUCH),
            ("VDI.create", disk),
            ("VDI.snapshot", some("VDI"), {}),
            ("VDI.resize", some("VDI"), "8388608"),
            ("VDI.destroy", some("VDI")),
            ("SR.scan", fuzzed.pool.sr),
        )
    )
    method = name if ".set_" in name else f"Async.{name}"
    fuzzed.ask(Call(method=method, parameters=[fuzzed.pool._ref, *parameters]))


def call_anything(fuzzed: FuzzedPool, chance: random.Random) -> None:
    """Make a call with parameters that are partly right."""
    methods = [name for name in method_table() if name not in LEFT_OUT]
    name = chance.choice(methods)
    parameters = [_parameter(fuzzed, chance, each) for each in method_table()[name][1].parameters]
    if chance.random() < 0.05:
        parameters = parameters[: chance.randrange(len(parameters) + 1)] + [
            None
        ] * chance.randrange(2)
    method = f"Async.{name}" if chance.random() < 0.1 else name
    call = Call(method=method, parameters=[fuzzed.pool._ref, *parameters])
    outcome = fuzzed.ask(call)
    said = f"{method}{parameters!r:.3000} → {outcome!r:.300}"
    if outcome is not None:
        is_defect = isinstance(outcome, Failure) and outcome.description[0] == "INTERNAL_ERROR"
        assert not is_defect, f"{said}\n{fuzzed.defects}"
        xmlrpc.encode_response(method, outcome)
        jsonrpc.encode_response(
            jsonrpc.JsonRequest(call=call, request_id=1, is_version_2=True), outcome
        )
    fuzzed.assert_well(said)


def _parameter(fuzzed: FuzzedPool, chance: random.Random, parameter: Parameter) -> Any:
    if chance.random() < 0.1:
        return json_value(chance, fuzzed.known)
    return typed(fuzzed, chance, parameter.type)


def typed(fuzzed: FuzzedPool, chance: random.Random, kind: WireType) -> Any:  # noqa: PLR0911 - one return a case
    match kind.kind:
        case Kind.REF if refs := fuzzed.refs.get(kind.name):
            return chance.choice(refs)
        case Kind.STRING if chance.random() < 0.1:
            return chance.choice(LARGEST)
        case Kind.STRING | Kind.REF:
            return text(chance, fuzzed.known)
        case Kind.INT:
            return str(chance.choice(INTEGERS))
        case Kind.FLOAT | Kind.DATETIME:
            return chance.choice(FLOATS if kind.kind is Kind.FLOAT else (*TIMES, *TEXTS[:4]))
        case Kind.BOOL:
            return chance.random() < 0.5
        case Kind.ENUM:
            assert kind.enum is not None
            return str(chance.choice(list(kind.enum)).value)
        case Kind.SET:
            assert kind.item is not None
            return [typed(fuzzed, chance, kind.item) for _ in range(chance.randrange(3))]
        case Kind.MAP:
            assert kind.item is not None
            return {text(chance, fuzzed.known): typed(fuzzed, chance, kind.item) for _ in range(2)}
        case Kind.RECORD:
            like = {**NEW_VM} if kind.name == "VM" else {}
            wrong = {text(chance, [*like, "other_config"]): json_value(chance, fuzzed.known)}
            return {**like, **wrong}
        case Kind.VOID:
            return None


def report_anything(fuzzed: FuzzedPool, chance: random.Random) -> None:
    """Say something as a host, with its stolen key; often it is the answer to a command."""
    own = fuzzed.thief.uuid
    body = value_of(chance, HostInventory if chance.random() < 0.3 else ReportBody, fuzzed.known)
    if chance.random() < 0.5 and (commands := fuzzed.commands()):
        command = chance.choice(commands)
        answer = value_of(
            chance, CommandSucceeded | CommandFailed | CommandProgressed, fuzzed.known
        )
        body = replace(answer, command_id=command.command_id, task=command.task)
        if not isinstance(body, CommandProgressed):
            body = replace(body, vm_uuid=command.vm_uuid, incarnation=command.incarnation)
    fuzzed.sequence += 1
    report = HostReport(
        host=own,
        journal=chance.choice(("one", "two")),
        epoch=chance.choice((1, 1, 2, *INTEGERS)),
        sequence=fuzzed.sequence,
        time_us=chance.choice(INTEGERS),
        body=body,
    )
    topics = fuzzed.pool.cluster.topics
    data = encode(ReportBatch(reports=(report,)))
    if chance.random() < 0.1:
        data = damaged(chance, data)
    fuzzed.pool.run(ask(fuzzed.bus, topics.reports(own), data))
    if chance.random() < 0.1:
        asked = encode(value_of(chance, LeaseRequest, (own, *fuzzed.known)))
        fuzzed.pool.run(ask(fuzzed.bus, topics.lease(own), asked))
    fuzzed.pool.wait(0.02)
    fuzzed.assert_well(report)


async def ask(bus: MemoryBus, subject: str, data: bytes) -> None:
    """Ask as a host; its account limits nothing here."""
    with suppress(OSError):  # not every question has an answer
        await bus.request(subject, data, timeout_s=0.1)
