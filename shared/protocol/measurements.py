"""What masters ask of a host's measurements, and the answers; requests travel on the subject of the host's consoles."""

from enum import StrEnum
from typing import Final

from msgspec import Struct

# How many rows each archive keeps, by the seconds that a row covers: ten minutes, two hours, a week, a year.
ROWS_KEPT: Final = {5: 120, 60: 120, 3_600: 168, 86_400: 365}
SAMPLE_S: Final = min(ROWS_KEPT)
# Instead of a guest's uuid: the host itself.
HOST: Final = ""
# At how many addresses a host looks for a guest's port.
ADDRESSES_MAX: Final = 8


class Consolidation(StrEnum):
    """Which value stands for all samples of a row."""

    AVERAGE = "AVERAGE"
    MIN = "MIN"
    MAX = "MAX"


class ReadMeasurements(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Requests an archive's rows after a time (seconds since 1970), oldest first, or only the last sample.

    `vm_uuids` are the guests that are meant; None: all.
    """

    step_s: int = SAMPLE_S
    after_s: int = 0
    consolidation: Consolidation = Consolidation.AVERAGE
    vm_uuids: tuple[str, ...] | None = None
    has_host: bool = True
    is_latest: bool = False


class LookForPort(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Asks whether a guest accepts TCP connections at a port; `nics` are its bridges by MAC.

    `is_in_service`: it is no copy in a network of its own, so that nothing may be disturbed there. Then it is also looked
    for at `addresses`.
    """

    nics: dict[str, str]
    port: int
    is_in_service: bool = False
    addresses: tuple[str, ...] = ()


class PortSeen(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Whether it does; if none of its networks `is_internal`, that is known only by its addresses."""

    is_internal: bool = True
    is_open: bool = False


class Column(Struct, frozen=True, array_like=True):
    """A figure, such as `cpu0` or `memory`, of a guest or the host."""

    vm_uuid: str
    name: str


class Row(Struct, frozen=True, array_like=True):
    """The values of all columns for the `step_s` seconds that end at `at_s`; None where there is none."""

    at_s: int
    values: tuple[float | None, ...]


class Measurements(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The rows; `has_more`: later ones did not fit into the message."""

    columns: tuple[Column, ...] = ()
    rows: tuple[Row, ...] = ()
    has_more: bool = False
