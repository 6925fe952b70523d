"""Records the wire shape of every type that is stored or sent, in `shapes.json`.

A shape is the part of a class that reaches the wire: the tag, the encoding options, and the
encoded field names in order, each with its type and default. The shape of an enum is its values.

The key of an entry is only a label: the name that the class had when it was first recorded.
Classes are matched to entries by shape. Moving a class, or renaming it or an attribute while
`tag=` or `field(name=)` keeps the old name on the wire, therefore leaves the file unchanged.

`python -m tests.golden.write` records new types and compatible additions, and refuses all other
changes. If a format may change, for example because only savepoints contain it, delete its entry
first. If a release has the entry, also list it in RETIRED (releases.py).
"""

import ast
import dataclasses
import json
import re
from collections import abc
from collections.abc import Callable, Iterator, Mapping
from difflib import SequenceMatcher
from enum import Enum, IntEnum
from functools import cache
from pathlib import Path
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NamedTuple,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

import msgspec
from msgspec import NODEFAULT, Struct

from host_agent.shell.lease.watchdog_pipe import Targets
from host_agent.shell.ports.hypervisor import HostDescription
from host_agent.shell.streams.packing import PackingJob
from pool_master.shell.log.backup_format import Manifest
from tests.golden.sources import calls_of, product_modules, product_subclasses, resolve
from vmpool.cli.commands.adoption import Candidate
from vmpool.cli.commands.group import Member
from vmpool.cli.commands.time_zones import OtherZoneSchedule
from vmpool.cli.vm.listing import ListedVm
from vmpool.client.output.load import LoadRow
from vmpool.client.output.views import PoolView, TaskRow, VmRow
from vmpool.machine.doctor.findings import Finding

SHAPES: Final = Path(__file__).parent / "shapes.json"
# Dataclasses that are serialized by reflection. All others are found in Structs or decoding calls.
DATACLASSES: Final = (
    *(Candidate, Member, OtherZoneSchedule, LoadRow, PoolView, TaskRow, VmRow, Finding),  # --json
    ListedVm,  # --json
    Manifest,  # in backups of the pool
    Targets,  # sent to the watchdog process, which outlives the agent
    PackingJob,  # pickled for a subprocess
    HostDescription,  # copied into HostInventory by attribute name
)
DECODERS: Final = ("decode", "convert", "from_plain", "Decoder")
STRUCT_OPTIONS: Final = ("array_like", "omit_defaults", "forbid_unknown_fields")
CONSTRAINTS: Final = ("gt", "ge", "lt", "le", "multiple_of", "pattern", "min_length", "max_length")
# A type refers to another entry as <label>.
REFERENCE: Final = re.compile(r"<([\w ]*)>")
UNION_OF_REFERENCES: Final = re.compile(r"<[\w ]*>(?:\|<[\w ]*>)*")
SIMILARITY_MIN: Final = 0.7

# "fields" maps each encoded name to [type] or [type, default].
Shape = dict[str, Any]
Labeller = Callable[[type], str]


class Comparison(NamedTuple):
    """The differences between the code and the recorded shapes.

    Attributes:
        broken: One message for each incompatible change.
        additions: The shapes that are new or were extended compatibly, by label.
    """

    broken: list[str]
    additions: dict[str, Shape]


def compare_shapes(recorded: Mapping[str, Shape], kinds: list[type]) -> Comparison:
    """Compare the classes `kinds` with the recorded shapes."""
    labels = assign_labels(recorded, kinds)
    broken = [
        f"{label}: no class has this shape any more"
        for label in sorted(recorded.keys() - labels.values())
    ]
    # Entries that have the same outline can be matched either way round.
    first: dict[str, str] = {}
    aliases = {label: first.setdefault(_outline(shape), label) for label, shape in recorded.items()}
    additions = {}
    for kind, label in labels.items():
        shape = shape_of(kind, labels.__getitem__)
        if label not in recorded:
            additions[label] = shape
            continue
        old, new = (_relabel(x, lambda y: aliases.get(y, y)) for x in (recorded[label], shape))
        if problems := list(_incompatibilities(old, new)):
            broken += [f"{kind.__module__}.{kind.__name__} (entry {label}): {x}" for x in problems]
        elif old != new:
            additions[label] = shape
    return Comparison(broken, additions)


def recorded_shapes() -> dict[str, Shape]:
    """Return the contents of shapes.json."""
    shapes: dict[str, Shape] = json.loads(SHAPES.read_text(encoding="utf-8"))
    return shapes


@cache
def wire_types() -> list[type]:
    """Return all Structs, all enums of codes, and the other classes that are serialized."""
    found: list[type] = [*product_subclasses(Struct), *DATACLASSES]
    found += [kind for kind in product_subclasses(Enum) if _is_enum_of_codes(kind)]
    found += [
        kind
        for module, call in calls_of(*DECODERS)
        for argument in (*call.args, *call.keywords)
        for node in ast.walk(argument)
        if isinstance(kind := resolve(module, node), type) and _has_shape(kind)
    ]
    found = list(dict.fromkeys(found))
    for kind in found:
        found += [part for part in nested_types(kind) if part not in found]
    return sorted(found, key=lambda kind: (kind.__name__, kind.__module__))


def _is_enum_of_codes(kind: type[Enum]) -> bool:
    """Return whether the values look like codes, unlike sentences, paths and `auto()` numbers."""
    is_code = (isinstance(x.value, str) and re.fullmatch(r"[\w.-]*", x.value) for x in kind)
    return issubclass(kind, IntEnum) or all(is_code)


def _has_shape(kind: type) -> bool:
    is_record = dataclasses.is_dataclass(kind) or is_typeddict(kind) or hasattr(kind, "_fields")
    return kind.__module__ in product_modules() and (is_record or issubclass(kind, Struct | Enum))


# --- the shape of a class


def shape_of(kind: type, label_of: Labeller) -> Shape:
    """Return the wire shape of a class; `label_of` names the classes that it refers to."""
    if issubclass(kind, Enum):
        return {"values": sorted(member.value for member in kind)}
    fields = _fields(kind)  # type: ignore[arg-type]
    shape: Shape = {}
    if issubclass(kind, Struct):
        config = kind.__struct_config__
        if config.tag is not None:
            shape["tag"] = [config.tag_field, config.tag]
        shape |= {option: True for option in STRUCT_OPTIONS if getattr(config, option)}
    elif issubclass(kind, tuple):
        shape["array_like"] = True
    shape["fields"] = {
        name: [_type_text(hint, label_of), *default] for name, hint, default in fields
    }
    return shape


def nested_types(kind: type) -> list[type]:
    """Return the classes that the fields of a class refer to directly."""
    nested: dict[type, str] = {}
    shape_of(kind, lambda part: nested.setdefault(part, ""))
    return list(nested)


@cache
def _fields(kind: Any) -> list[tuple[str, Any, list[Any]]]:
    """Return the encoded name, the type, and [] or [default] of each field."""
    if issubclass(kind, Struct):
        return [(x.encode_name, x.type, _default(x)) for x in msgspec.structs.fields(kind)]
    hints = get_type_hints(kind, include_extras=True)
    if dataclasses.is_dataclass(kind):
        return [(x.name, hints[x.name], _default(x)) for x in dataclasses.fields(kind)]
    defaults = getattr(kind, "_field_defaults", {})
    defaults = defaults | dict.fromkeys(getattr(kind, "__optional_keys__", ()))
    return [(x, hints[x], [_plain(defaults[x])] if x in defaults else []) for x in hints]


def _default(field: Any) -> list[Any]:
    missing = (NODEFAULT, dataclasses.MISSING)
    if field.default_factory not in missing:
        first, second = (_plain(field.default_factory()) for _ in range(2))
        return [first if first == second else "(random)"]
    return [] if field.default in missing else [_plain(field.default)]


def _plain(value: object) -> Any:
    def convert(other: Any) -> object:
        return dict(other) if isinstance(other, Mapping) else str(other)

    if value is msgspec.UNSET:
        return None
    return json.loads(msgspec.json.encode(value, enc_hook=convert, order="sorted"))


def _type_text(hint: Any, label_of: Labeller) -> str:
    """Return a type as text. Types that are encoded alike, such as lists and tuples, read alike."""
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is None:
        return _simple_type_text(hint, label_of)
    if origin is Annotated:
        limits = (
            f" {name}={value}"
            for meta in arguments[1:]
            if isinstance(meta, msgspec.Meta)
            for name in CONSTRAINTS
            if (value := getattr(meta, name)) is not None
        )
        return _type_text(arguments[0], label_of) + "".join(limits)
    if origin is abc.Callable:
        return "any"
    if origin is Literal:
        return "|".join(sorted(map(repr, arguments)))
    parts = [_type_text(each, label_of) for each in arguments if each is not Ellipsis]
    if origin in {Union, UnionType}:
        return "|".join(sorted(set(parts)))
    if issubclass(origin, abc.Mapping):
        container = "map"
    elif origin is tuple and Ellipsis not in arguments:
        container = "tuple"
    else:
        container = "array" if issubclass(origin, abc.Iterable) else _type_text(origin, label_of)
    return f"{container}[{', '.join(parts)}]"


def _simple_type_text(hint: Any, label_of: Labeller) -> str:
    if hasattr(hint, "__supertype__"):
        return _type_text(hint.__supertype__, label_of)
    if hint is Any or isinstance(hint, TypeVar):
        return "any"
    if hint is None or hint is NoneType:
        return "null"
    if _has_shape(hint):
        return f"<{label_of(hint)}>"
    return "any" if hint.__module__ in product_modules() else str(hint.__name__)


# --- matching classes to entries


def assign_labels(recorded: Mapping[str, Shape], kinds: list[type]) -> dict[type, str]:
    """Return the label of each class: that of the entry that it matches best, or a new one."""
    outlines = {kind: _outline(shape_of(kind, lambda _: "")) for kind in kinds}
    old_outlines = {label: _outline(shape) for label, shape in recorded.items()}
    new = {
        kind: _Traits(
            kind.__name__, outlines[kind], frozenset(map(outlines.get, nested_types(kind)))
        )
        for kind in kinds
    }
    old = {
        label: _Traits(
            class_name_in(label),
            old_outlines[label],
            frozenset(old_outlines.get(x) for x in REFERENCE.findall(json.dumps(shape))),
        )
        for label, shape in recorded.items()
    }
    labels: dict[type, str] = {}
    for traits in (
        _Traits._fields,
        ("outline", "parts"),
        ("name", "outline"),
        ("outline",),
        ("name",),
    ):
        candidates: dict[object, list[str]] = {}
        for label, entry in old.items():
            candidates.setdefault(tuple(getattr(entry, x) for x in traits), []).append(label)
        for kind, entry in list(new.items()):
            if matches := candidates.get(tuple(getattr(entry, x) for x in traits)):
                labels[kind] = matches.pop(0)
                del new[kind], old[labels[kind]]
    # The remaining entries belong to classes that were both renamed and changed, or deleted.
    for label, entry in old.items():
        scores = {
            x: SequenceMatcher(None, entry.outline, outlines[x], autojunk=False).ratio()
            for x in new
        }
        if scores and max(scores.values()) >= SIMILARITY_MIN:
            best = max(scores, key=scores.__getitem__)
            labels[best] = label
            del new[best]
    for kind in new:
        names = (kind.__name__, *(f"{kind.__name__} {n}" for n in range(2, len(kinds) + 2)))
        labels[kind] = next(x for x in names if x not in recorded and x not in labels.values())
    return labels


def class_name_in(label: str) -> str:
    """Return a label without the number that distinguishes classes of the same name."""
    return label.partition(" ")[0]


class _Traits(NamedTuple):
    """The properties by which a class and an entry are matched; `parts`: outlines of nested types."""

    name: str
    outline: str
    parts: frozenset[str | None]


def _outline(shape: Shape) -> str:
    """Return a shape as text, without the labels of nested types."""
    return UNION_OF_REFERENCES.sub("<>", json.dumps(shape))


def _relabel(shape: Shape, rename: Callable[[str], str]) -> Shape:
    def replace(union: re.Match[str]) -> str:
        return "|".join(sorted({f"<{rename(x)}>" for x in REFERENCE.findall(union[0])}))

    changed: Shape = json.loads(UNION_OF_REFERENCES.sub(replace, json.dumps(shape)))
    return changed


def _incompatibilities(old: Shape, new: Shape) -> Iterator[str]:
    for key in ("tag", *STRUCT_OPTIONS):
        if old.get(key) != new.get(key):
            yield f"{key} changed from {old.get(key)} to {new.get(key)}"
    for value in old.get("values", ()):
        if value not in new.get("values", ()):
            yield f"the value {value!r} is missing"
    before, after = old.get("fields", {}), new.get("fields", {})
    for name, field in before.items():
        if name not in after:
            yield f"the field {name!r} is missing"
        elif not _is_extension(field, after[name]):
            yield f"the type or default of {name!r} changed from {field} to {after[name]}"
    for name, field in after.items():
        if name not in before and len(field) == 1:
            yield f"the new field {name!r} has no default"
    if before.keys() <= after.keys():
        order = list(after) if old.get("array_like") else [x for x in after if x in before]
        if order[: len(before)] != list(before):
            yield "the order of the fields changed"


def _is_extension(old: list[Any], new: list[Any]) -> bool:
    """Return whether a field is unchanged, except for additional classes in a union."""
    old_rest, new_rest = ([UNION_OF_REFERENCES.sub("<>", x[0]), *x[1:]] for x in (old, new))
    return old_rest == new_rest and {*REFERENCE.findall(old[0])} <= {*REFERENCE.findall(new[0])}
