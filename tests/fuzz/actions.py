"""Valid samples of every host action, and variants with one string replaced.

The actions are discovered from the protocol's types.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, get_args

from msgspec import Struct, inspect
from msgspec.structs import replace

from shared.images.chains import SR_MARKER
from shared.protocol.messages import HostAction
from shared.protocol.storage import AttachStorage, DiskConfig, StorageConfig
from tests.unit.shared.storage.image_headers import overlay

SR: Final = "5ae94aa5-563d-5820-b529-009fef91cbe0"
NEW, OLD, BASE = (f"{number}2426280-e09e-53c2-8684-54f8b2a31da1.qcow2" for number in range(3))
SIZE: Final = 1 << 20
# What a member of that name usually has; any other has a word.
SAMPLES: Final[Mapping[str, str]] = {
    **dict.fromkeys(("sr_uuid", "vm_uuid", "uuid", "parent", "secret"), SR),
    **dict.fromkeys(("name", "image"), NEW),
    **dict.fromkeys(("location", "source", "top", "above"), OLD),
    **dict.fromkeys(("base", "common", "layers", "source_layers"), BASE),
    **dict.fromkeys(("format", "source_format"), "qcow2"),
    "content": "raw",
    "mac": "02:00:00:00:00:01",
    "bootloader": "pygrub",
    "bootloader_args": "-q",
}
# With all that may be left out; without what excludes other members; and with nothing of it.
LEFT_OUT: Final = ((), ("base", "post_install", "network_access", "network", "kernel"), None)
DEVICE_CONFIGS: Final = (
    ("file", {"location": "/srv/file"}),
    ("nfs", {"server": "nas", "serverpath": "/srv/nfs"}),
    ("nfs", {"location": "nas:/srv/other"}),
    ("lvm", {"vg": "vg0", "device": "/dev/sdx"}),
    ("rbd", {"hosts": "mon", "pool": "p", "user": "u", "key_secret": SR}),
    ("iso", {"location": "/srv/iso"}),
    ("iso", {"location": "nas:/srv/isos"}),
)


def fill_sr(folder: Path) -> None:
    """Make a folder the SR that has the disks of which orders are."""
    (folder / SR_MARKER).write_text(SR)
    for name in (OLD, BASE):
        (folder / name).write_bytes(overlay("", ""))


def sensible_orders(folder: Path) -> Iterator[HostAction]:
    """Yield orders of each kind, with more and less of what may be left out, for disks in an SR in this folder."""
    storage = StorageConfig(sr_uuid=SR, type="file", device_config={"location": str(folder)})
    for kind in get_args(HostAction):
        for left_out in LEFT_OUT:
            yield _Samples(storage, left_out).of(inspect.type_info(kind), "")
    for sr_type, config in DEVICE_CONFIGS:
        place = replace(storage, type=sr_type, device_config=config)
        yield AttachStorage(storage=place, is_new=True)


@dataclass
class _Samples:
    storage: StorageConfig
    left_out: tuple[str, ...] | None

    def of(self, kind: inspect.Type, name: str) -> Any:  # noqa: PLR0911 - one return a case
        """Return a value for a member of that name."""
        match kind:
            case inspect.StructType(cls=struct) if struct is StorageConfig:
                return self.storage
            case inspect.StructType(cls=struct, fields=fields):
                made = struct(**{x.name: self.of(x.type, x.name) for x in fields if self._has(x)})
                path = f"{self.storage.device_config['location']}/{OLD}"
                return replace(made, source=path) if struct is DiskConfig else made
            case inspect.UnionType(types=types):
                return self.of(next(x for x in types if not isinstance(x, inspect.NoneType)), name)
            case inspect.StrType():
                return SAMPLES.get(name, "word")
            case inspect.VarTupleType(item_type=item):
                return (self.of(item, name),)
            case inspect.DictType(value_type=item):
                return {"word": self.of(item, name)}
            case inspect.EnumType(cls=enum):
                return next(iter(enum))
            case inspect.BoolType():
                return False
            case _:
                return SIZE

    def _has(self, member: inspect.Field) -> bool:
        return member.required or (self.left_out is not None and member.name not in self.left_out)


def replaced_in(value: Any, texts: Iterator[str]) -> Iterator[Any]:
    """Yield a value once for each text in it, with the next of others in its place."""
    match value:
        case _ if type(value) is str:
            yield next(texts)
        case Struct():
            for name in value.__struct_fields__:
                for held in replaced_in(getattr(value, name), texts):
                    yield replace(value, **{name: held})
        case Mapping():
            for key, before in value.items():
                yield from ({**value, key: held} for held in replaced_in(before, texts))
        case tuple():
            for number, before in enumerate(value):
                for held in replaced_in(before, texts):
                    yield (*value[:number], held, *value[number + 1 :])
        case _:
            return
