"""Puts injection strings into every API string input, and traces them to the hosts.

API methods, parameters and fields come from the API's registry, and map keys from the code that
reads them, so new ones are tested automatically. Each string has a number, which identifies its
source when it appears in a command to a host.
"""

import ast
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, cached_property, partial
from itertools import cycle, islice
from pathlib import Path
from typing import Any, Final

import msgspec

from host_agent.core.control.decoding import read_commands
from pool_master.core.api.classes import CLASS_BY_NAME, method_table
from pool_master.core.apply.transaction import Draft
from pool_master.core.log.context import Context
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.schema.datamodel import Kind, MethodKind, Qualifier, WireType
from pool_master.core.state.pool import Pool
from pool_master.shell.http.calls import Call, Success
from shared.protocol.codec import datetime_from_us
from shared.protocol.messages import HostAction, HostCommand
from shared.xenapi.errors import XenApiError
from shared.xenapi.refs import NULL, VmRef
from tests.fuzz.agent_output import MARK
from tests.fuzz.pools import LEFT_OUT, NEW_DISK, NEW_DRIVE, FuzzedPool
from tests.support.facts import ALICE
from tests.support.spec import bind
from vmpool.simulator.clients.client import NEW_VM

ROOT: Final = Path(__file__).parents[2]
# Without escaping, the marked part becomes a separate line, command, option, path or member.
HOSTILE: Final = (
    "a;evil>f;",
    "$(evil)",
    "a\nevil=1",
    "-evil",
    "--evil=1",
    "a evil",
    "../../evil",
    "/srv/../evil",
    "/srv/a\nevil=1",
    "nas:/a\nevil",
    "-oevil:/a",
    "a,evil=1",
    "/srv/a,evil=1",
    'json:{"evil":1}',
    "a\x00evil",
    "\x1b[2Jevil",
)
# Any key of a map, in the name of a place.
ANY_KEY: Final = ":*"
UNKNOWN: Final = ("nobody-knows-it",)
# A pool with more VMs, disks and SRs is replaced, because its controllers slow down every call.
OBJECTS_MAX: Final = 100
# What some messages need before they look at a text.
RECORDS: Final[Mapping[str, Mapping[str, Any]]] = {
    "VM": NEW_VM,
    "VDI": NEW_DISK,
    "VBD": {**NEW_DRIVE, "VDI": NULL, "type": "CD", "mode": "RO", "empty": True},
    "VIF": {"device": "0", "MAC": "02:00:00:00:00:01"},
    "VM_group": {"name_label": "group", "placement": "normal"},
    "VMSS": {"name_label": "schedule", "type": "snapshot", "frequency": "daily"},
}
NEW_SR: Final = {"content_type": "user", "shared": True}
# Where hosts may be told any text: what writes these looks at each, or puts it where it can be
# nothing else.
FREE: Final = (
    "DomainConfig.name_label",  # a title in XML
    *(
        "DomainConfig.kernel",
        "DomainConfig.ramdisk",
    ),  # opened only below the host's kernel_directory
    *("DomainConfig.kernel_args", "DomainConfig.bootloader", "DomainConfig.bootloader_args"),
    *("DomainConfig.boot_order", "DomainConfig.platform", "DomainConfig.vcpus_params"),
    "DomainConfig.bios_strings",
    "DomainConfig.addresses",  # lower-case words, which are only looked up by device name
    "StorageConfig.device_config",  # its path, and keys that mean nothing
)
EXAMPLES: Final[Mapping[str, tuple[Mapping[str, Any], ...]]] = {
    "SR.create": tuple(
        {**NEW_SR, "type": sr_type, "device_config": config}
        for sr_type, config in (
            ("file", {"location": "/srv/file"}),
            ("nfs", {"server": "nas", "serverpath": "/srv/nfs"}),
            ("nfs", {"location": "nas:/srv/other"}),
            ("lvm", {"vg": "vg0", "device": "/dev/sdx"}),
            ("rbd", {"hosts": "mon", "pool": "p"}),
            ("iso", {"location": "/srv/iso"}),
        )
    ),
    "SR.introduce": ({**NEW_SR, "type": "nfs", "uuid": ""},),
    "SR.reattach": (
        {
            **{"type": "nfs", "device_config": {"location": "nas:/srv/old"}},
            **{"uuid": "00000000-0000-4000-8000-0000000000aa", "shared": True},
        },
    ),
    "SR.relocate": ({"device_config": {"location": "nas:/srv/moved"}},),
    "pool.set_backup_schedule": ({"value": {"target": "/srv/backups", "keep_daily": "1"}},),
    "VDI.introduce": ({"type": "user", "uuid": ""},),
}


@cache
def known_keys() -> tuple[str, ...]:
    """Return the texts that the programs look up somewhere: among them are all keys of maps that mean something."""
    found: dict[str, None] = {}
    for folder in (
        "pool_master",
        "host_agent",
        "vmpool/backup",
        "vmpool/client",
        "vmpool/cli",
        "shared",
    ):
        for file in sorted((ROOT / folder).rglob("*.py")):
            for node in ast.walk(ast.parse(file.read_text())):
                if isinstance(node, ast.Constant) and isinstance(node.value, str):
                    found[node.value] = None
    return tuple(text for text in found if re.fullmatch(r"[a-z][a-z\d]*([-_][a-z\d]+)*", text))


# Puts a text into a place; of a map that may have any keys, under each of these.
Fill = Callable[[str, Sequence[str]], Any]


def places_in(kind: WireType, valid: Any) -> Iterator[tuple[str, Fill]]:
    """Yield the places for texts in a value of this type, each with what puts one there."""
    match kind.kind:
        case Kind.STRING | Kind.REF:
            yield "", lambda text, _: text
        case Kind.SET if kind.item is not None:
            item = {} if kind.item.kind is Kind.MAP else RECORDS.get(kind.item.name, "")
            for name, fill in places_in(kind.item, item):
                yield f"[]{name}", partial(_in_set, fill)
        case Kind.MAP if kind.key is not None and kind.key.kind is Kind.STRING:
            yield ":KEY", lambda text, _: {**valid, text: "x"}
            yield from ((f":{key}", partial(_under, valid, key, _itself)) for key in valid)
            yield ANY_KEY, lambda text, keys: {**valid, **dict.fromkeys(keys, text)}
        case Kind.RECORD if kind.name in CLASS_BY_NAME:
            for each in CLASS_BY_NAME[kind.name].fields:
                if each.qualifier is not Qualifier.RUNTIME:
                    for name, fill in places_in(each.type, valid.get(each.name) or {}):
                        yield f".{each.name}{name}", partial(_under, valid, each.name, fill)
        case _:
            return


def _itself(text: str, _: Sequence[str]) -> Any:
    return text


def _in_set(fill: Fill, text: str, keys: Sequence[str]) -> Any:
    return [fill(text, keys)]


def _under(valid: Any, name: str, fill: Fill, text: str, keys: Sequence[str]) -> Any:
    return {**valid, name: fill(text, keys)}


def _each_alone(keys: Sequence[str], is_taken: Callable[[Sequence[str]], bool]) -> None:
    """Try all keys of a map at once; where that is refused, by halves, until those are left that are refused alone."""
    if not is_taken(keys) and len(keys) > 1:
        half = len(keys) // 2
        _each_alone(keys[:half], is_taken)
        _each_alone(keys[half:], is_taken)


def marks_in(value: Any, place: str = "") -> Iterator[tuple[str, str]]:
    """Yield the places of marked texts in a command, by the names of types and members, and the texts."""
    match value:
        case str():
            if MARK in value:
                yield place, value
        case msgspec.Struct():
            for name in value.__struct_fields__:
                yield from marks_in(getattr(value, name), f"{type(value).__name__}.{name}")
        case Mapping():
            for key, held in value.items():
                yield from marks_in(key, f"{place}:KEY")
                yield from marks_in(held, f"{place}:{key}")
        case tuple() | list():
            for held in value:
                yield from marks_in(held, place)
        case _:
            return


@dataclass(frozen=True)
class Opening:
    """A place for a text in a call, whose other values are valid."""

    message: str
    values: list[Any]
    number: int
    fill: Fill

    def filled(self, text: str, keys: Sequence[str]) -> list[Any]:
        """Return all values, with a text there."""
        own = self.fill(text, keys)
        return [*self.values[: self.number], own, *self.values[self.number + 1 :]]


def _start_with(found: Mapping[str, str], vm: str) -> Iterator[tuple[Any, ...]]:
    """Yield the calls that start a VM, with a network and a disk if there are some."""
    if network := found.get("networks"):
        nic = {"VM": vm, "device": "3", "network": network, "MAC": "02:00:00:00:00:03"}
        yield "VIF.create", nic
    if disk := found.get("vdis"):
        yield "VBD.create", {**NEW_DRIVE, "VM": vm, "VDI": disk, "userdevice": "9"}
    yield "VM.start", vm, False, False


@dataclass
class HostileTexts:
    """Sends hostile strings to API methods, and records the resulting commands to hosts.

    Attributes:
        texts_per_map: how many strings of HOSTILE are tried under every known key of a map. All
            other inputs always get all strings.
        map_texts: an endless cycle of HOSTILE, from which each map gets the next strings.
        given: the input and the string that each number stands for.
        told: the actions for hosts that contain one of the strings.
    """

    fuzzed: FuzzedPool
    texts_per_map: int = len(HOSTILE)
    map_texts: Iterator[str] = field(default_factory=lambda: cycle(HOSTILE))
    given: list[str] = field(default_factory=list)
    told: list[HostAction] = field(default_factory=list)

    def listen(self) -> None:
        """Hear what hosts are told."""
        topics = self.fuzzed.pool.cluster.topics
        for host in self.fuzzed.pool.cluster.hosts:
            self.fuzzed.pool.run(self.fuzzed.bus.serve(topics.commands(host.uuid), self._hear))

    def _hear(self, _topic: str, data: bytes) -> None:
        if MARK.encode() in data:
            self._note(each for each in read_commands(data) if isinstance(each, HostCommand))

    def _note(self, commands: Iterable[HostCommand]) -> None:
        self.told += [each.action for each in commands if any(marks_in(each.action))]

    def assert_plain(self) -> None:
        """Check that hosts are told texts only where any can be."""
        for action in self.told:
            for place, text in marks_in(action):
                if place.partition(":")[0] not in FREE:
                    number = re.search(rf"{MARK}(\d+)x", text)
                    given = self.given[int(number[1])] if number else text
                    raise AssertionError(
                        f"{given} gets to hosts as {place}: check it where it enters"
                    )

    @property
    def pool(self) -> Pool:
        """The pool as its leader has it."""
        return self.fuzzed.pool.cluster.masters[0].pool

    @property
    def is_crowded(self) -> bool:
        """Whether the calls have created more than OBJECTS_MAX objects."""
        return len(self.pool.vms) + len(self.pool.vdis) + len(self.pool.srs) > OBJECTS_MAX

    def try_message(self, name: str) -> None:
        """Give each text to each place of a message, and have hosts use what it has made or changed."""
        parameters = method_table()[name][1].parameters
        for example in EXAMPLES.get(name, ({},)):
            values = self.valid_values(name, example)
            for number, parameter in enumerate(parameters):
                for place, fill in places_in(parameter.type, values[number]):
                    opening = Opening(name, values, number, fill)
                    self._try_opening(opening, f"{name}({parameter.name}{place})")

    def _try_opening(self, opening: Opening, place: str) -> None:
        has_any_key = place.endswith(f"{ANY_KEY})")
        if has_any_key and not self._is_taken(opening, "x", UNKNOWN):
            return  # It has only keys of its own.
        for text in islice(self.map_texts, self.texts_per_map) if has_any_key else HOSTILE:
            self.given.append(f"{place} = {text!r}")
            marked = text.replace(MARK, f"{MARK}{len(self.given) - 1}x")
            if has_any_key:
                _each_alone(known_keys(), partial(self._is_taken, opening, marked))
            else:
                self._is_taken(opening, marked, ())
            # What is left of a map would leave no room for the next.
            self._is_taken(opening, "", ())

    def valid_values(self, name: str, example: Mapping[str, Any]) -> list[Any]:
        """Return values for all parameters of a message: those of the example, and others that most messages take."""
        parameters = method_table()[name][1].parameters
        return [example.get(each.name, self._valid(each.type)) for each in parameters]

    def _is_taken(self, opening: Opening, text: str, keys: Sequence[str]) -> bool:
        """Make a call with a text; return whether it is accepted, and a VM then starts that has what it is about."""
        values = opening.filled(text, keys)
        call = Call(method=opening.message, parameters=[self.fuzzed.pool._ref, *values])
        outcome = self.fuzzed.ask(call)
        is_taken = isinstance(outcome, Success) and self._is_usable([outcome.value, *values])
        self._clean_platform()
        return is_taken

    def _clean_platform(self) -> None:
        """Remove the texts from the VM's platform, where one could prevent all later starts.

        VM.set_platform alone is not enough, because it keeps the keys that the pool manages.
        """

        def marked_keys() -> list[str]:
            vm = self.pool.vms.get(VmRef(self._vm))
            return [key for key, text in vm.config.platform.items() if MARK in text] if vm else []

        if marked_keys():
            self.fuzzed.pool.call("VM.set_platform", self._vm, {})
        for key in marked_keys():
            self.fuzzed.pool.call("VM.remove_from_platform", self._vm, key)
        assert not marked_keys()

    def _is_usable(self, values: list[Any]) -> bool:
        """Plan the start of a VM with these devices, networks and disks, as far as they are some."""
        pool = self.pool
        found = {
            table: value
            for value in values
            if isinstance(value, str)
            for table in ("vms", "networks", "vdis")
            if value in getattr(pool, table)
        }
        now = datetime_from_us(pool.time_us)
        context = Context(command_id="use", now=now, actor=ALICE, label="VM.start_on")
        draft = Draft(pool, context)
        try:
            for method, *given in _start_with(found, found.get("vms", self.fuzzed.vm)):
                message, request = bind(method, *given)
                assert message.decide is not None, method
                draft.add(*message.decide(draft.pool, request, context))
        except XenApiError:
            return False
        self._note(command for _, command in plan_all_commands(draft.pool))
        return True

    @cached_property
    def _vm(self) -> str:
        """The VM that methods change. A template would never start, and so reach no host."""
        return str(self.fuzzed.pool.call("VM.create", NEW_VM))

    def _valid(self, kind: WireType) -> Any:  # noqa: PLR0911 - one return a case
        """Return a value that most messages take."""
        match kind.kind:
            case Kind.REF if kind.name == "VM":
                return self._vm
            case Kind.REF:
                return (self.fuzzed.refs.get(kind.name) or [NULL])[0]
            case Kind.RECORD:
                return self._record(kind.name)
            case Kind.SET:
                return []
            case Kind.MAP:
                return {}
            case Kind.INT | Kind.FLOAT:
                return "1"
            case Kind.BOOL:
                return False
            case Kind.ENUM if kind.enum is not None:
                return next(iter(kind.enum)).value
            case _:
                return "text"

    def _record(self, name: str) -> dict[str, Any]:
        fields = CLASS_BY_NAME[name].fields if name in CLASS_BY_NAME else ()
        refs = {
            each.name: self._valid(each.type)
            for each in fields
            if each.type.kind is Kind.REF and each.qualifier is Qualifier.CONSTRUCTOR
        }
        return {**refs, **RECORDS.get(name, {})}


def messages() -> list[str]:
    """Return all that change something, or are answered by more than the pool's state."""
    table = method_table()
    return [
        name
        for name, (_, message) in table.items()
        if message.kind is not MethodKind.QUERY and name not in LEFT_OUT
    ]
