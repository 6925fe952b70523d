"""Reads what hosts have measured, over the message bus: no more of each than it keeps, as its key may be stolen."""

import asyncio
from collections.abc import Iterable
from typing import Final, TypeVar

from msgspec.structs import replace

from pool_master.core.state.host import Host
from shared.messaging.bus import Bus, BusUnavailable
from shared.messaging.topics import Topics
from shared.protocol.codec import DecodeError, decode, encode
from shared.protocol.measurements import (
    ROWS_KEPT,
    Column,
    Measurements,
    ReadMeasurements,
    Row,
)
from shared.xenapi.errors import CannotContactHost

T = TypeVar("T")

ANSWER_S_MAX: Final = 5.0
# Some are added while others are read.
ROWS_MAX: Final = 2 * max(ROWS_KEPT.values())
BYTES_MAX: Final = 128 * 1024 * 1024


class HostMeasurements:
    """The measurements of a pool's hosts."""

    def __init__(self, bus: Bus, topics: Topics) -> None:
        self._bus = bus
        self._topics = topics

    async def read(self, host: Host, request: ReadMeasurements) -> Measurements:
        """Return all rows that a host has for a request.

        Raises:
            CannotContactHost: it does not answer, or not as an agent does.
        """
        parts, rows, size, has_more = list[Measurements](), 0, 0, True
        while has_more:
            part, length = await self._answer(host, request, Measurements, ANSWER_S_MAX)
            rows, size, has_more = rows + len(part.rows), size + length, part.has_more
            is_table = all(len(row.values) == len(part.columns) for row in part.rows)
            is_endless = has_more and (not part.rows or rows > ROWS_MAX or size > BYTES_MAX)
            if is_endless or not is_table:
                raise CannotContactHost(host.ref)
            parts.append(part)
            if has_more:
                request = replace(request, after_s=part.rows[-1].at_s)
        return joined(parts)

    async def ask(
        self, host: Host, question: object, kind: type[T], wait_s_max: float = ANSWER_S_MAX
    ) -> T:
        """Return a host's answer, which is of this `kind`, to a question about something that it reads at once.

        Raises:
            CannotContactHost: it does not answer, or not as an agent does.
        """
        return (await self._answer(host, question, kind, wait_s_max))[0]

    async def _answer(
        self, host: Host, question: object, kind: type[T], wait_s_max: float
    ) -> tuple[T, int]:
        """Return the answer, and how many bytes it had."""
        topic = self._topics.console(host.uuid)
        try:
            data = await self._bus.request(topic, encode(question), timeout_s=wait_s_max)
            return decode(data, kind), len(data)
        except (BusUnavailable, DecodeError) as error:
            raise CannotContactHost(host.ref) from error

    async def read_all(self, requests: Iterable[tuple[Host, ReadMeasurements]]) -> Measurements:
        """Return the rows of several hosts at once, without those that do not answer.

        In the columns a host has its own uuid instead of HOST.
        """
        asked = list(requests)
        answers = await asyncio.gather(
            *(self.read(host, request) for host, request in asked), return_exceptions=True
        )
        parts = []
        for (host, _), answer in zip(asked, answers, strict=True):
            if isinstance(answer, Measurements):
                parts.append(_named(answer, host.uuid))
            elif not isinstance(answer, CannotContactHost):
                raise answer
        return joined(parts)


def _named(found: Measurements, host_uuid: str) -> Measurements:
    columns = (Column(x.vm_uuid or host_uuid, x.name) for x in found.columns)
    return Measurements(columns=tuple(columns), rows=found.rows)


def joined(parts: list[Measurements]) -> Measurements:
    """Return the rows of all parts, those of the same time as one, in the order of time."""
    if len(parts) == 1:
        return parts[0]
    places: dict[Column, int] = {}
    for part in parts:
        for column in part.columns:
            places.setdefault(column, len(places))
    rows: dict[int, list[float | None]] = {}
    for part in parts:
        part_places = [places[column] for column in part.columns]
        for row in part.rows:
            values = rows.setdefault(row.at_s, [None] * len(places))
            for place, value in zip(part_places, row.values, strict=True):
                if value is not None:
                    values[place] = value
    return Measurements(
        columns=tuple(places), rows=tuple(Row(at_s, tuple(rows[at_s])) for at_s in sorted(rows))
    )
