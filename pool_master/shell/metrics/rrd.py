"""Encodes metrics in XenServer's RRD formats, as XML or JSON.

Recent rows use the `xport` format, and whole archives use rrdtool's `rrd_document` format. A missing value
is NaN. JSON has no such number, so it is written as the string "NaN", as in XenServer.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final
from xml.etree.ElementTree import Element, SubElement, tostring
from xml.sax.saxutils import escape

import orjson

from shared.protocol.requests.metrics import (
    ARCHIVE_ROWS,
    SAMPLE_INTERVAL_S,
    Column,
    Consolidation,
    MetricRows,
)

NAN: Final = "NaN"
# rrdtool's `minimal_heartbeat`: the longest gap between samples before a value counts as unknown.
_MINIMAL_HEARTBEAT_S: Final = 300


@dataclass(frozen=True, slots=True, kw_only=True)
class Export:
    """The rows of one archive for an `xport` document.

    `hosts` has the UUIDs of all hosts, to distinguish their columns from those of VMs. `start_s` is
    the time that is reported if there are no rows.
    """

    metrics: MetricRows
    hosts: frozenset[str]
    step_s: int
    start_s: int
    consolidation: Consolidation

    def legend(self) -> list[str]:
        """Return the column names, in the form `AVERAGE:vm:UUID:name`."""
        return [self._name(column) for column in self.metrics.columns]

    def _name(self, column: Column) -> str:
        kind = "host" if column.vm_uuid in self.hosts else "vm"
        return f"{self.consolidation}:{kind}:{column.vm_uuid}:{column.name}"

    def meta(self) -> dict[str, int]:
        """Return the `meta` fields: the time range, the step, and the row and column counts."""
        rows = self.metrics.rows
        return {
            "start": rows[0].at_s if rows else self.start_s,
            "step": self.step_s,
            "end": rows[-1].at_s if rows else self.start_s,
            "rows": len(rows),
            "columns": len(self.metrics.columns),
        }


def xport_json(export: Export) -> Iterator[bytes]:
    """Yield an `xport` document in JSON, one row at a time and newest first."""
    yield b'{"meta":%b,"data":[' % orjson.dumps({**export.meta(), "legend": export.legend()})
    for number, row in enumerate(reversed(export.metrics.rows)):
        separator = b"," if number else b""
        yield separator + orjson.dumps({"t": row.at_s, "values": _with_nan(row.values)})
    yield b"]}"


def xport_xml(export: Export) -> Iterator[bytes]:
    """Yield an `xport` document in XML, one row at a time and newest first."""
    meta = "".join(f"<{name}>{number}</{name}>" for name, number in export.meta().items())
    legend = "".join(f"<entry>{escape(name)}</entry>" for name in export.legend())
    head = f"<xport><meta>{meta}<legend>{legend}</legend></meta><data>"
    yield head.encode("ascii", "xmlcharrefreplace")
    for row in reversed(export.metrics.rows):
        values = "".join([f"<v>{value}</v>" for value in _with_nan(row.values)])
        yield f"<row><t>{row.at_s}</t>{values}</row>".encode()
    yield b"</data></xport>"


# Archives by their step in seconds and their consolidation function.
Archives = dict[tuple[int, Consolidation], MetricRows]


def rrd_document(archives: Archives) -> dict[str, Any]:
    """Return all archives of a VM or host in the structure of XenServer's JSON.

    Each archive has its full number of rows, oldest first.
    """
    names = list(dict.fromkeys(x.name for found in archives.values() for x in found.columns))
    last_s = max((found.rows[-1].at_s for found in archives.values() if found.rows), default=0)
    return {
        "version": "0003",
        "step": SAMPLE_INTERVAL_S,
        "lastupdate": last_s,
        "ds": [
            {
                "name": name,
                "type": "GAUGE",
                "minimal_heartbeat": _MINIMAL_HEARTBEAT_S,
                "min": 0.0,
                "max": "Infinity",
                "last_ds": "0.0",
                "value": 0.0,
                "unknown_sec": 0,
            }
            for name in names
        ],
        "rra": [
            {
                "cf": str(consolidation),
                "pdp_per_row": step_s // SAMPLE_INTERVAL_S,
                "params": {"xff": 0.5},
                "database": _database(found, names, step_s, last_s),
            }
            for (step_s, consolidation), found in archives.items()
        ],
    }


def _database(
    archive: MetricRows, names: Sequence[str], step_s: int, last_s: int
) -> list[list[float | str]]:
    """Return all rows of one RRD archive, oldest first, with NaN for missing values.

    Each row has one value for each column in `names`. The rows are `step_s` seconds apart, and end
    at the Unix time `last_s`, rounded down to a step.
    """
    indexes = {column.name: index for index, column in enumerate(archive.columns)}
    rows = {row.at_s: row.values for row in archive.rows}
    newest_s = last_s - last_s % step_s
    empty = (None,) * len(archive.columns)
    return [
        _with_nan([values[indexes[name]] if name in indexes else None for name in names])
        for age in range(ARCHIVE_ROWS[step_s] - 1, -1, -1)
        for values in [rows.get(newest_s - age * step_s, empty)]
    ]


def rrd_json(archives: Archives) -> bytes:
    """Return all archives as JSON."""
    return orjson.dumps(rrd_document(archives))


def rrd_xml(archives: Archives) -> bytes:
    """Return all archives as XML that `rrdtool restore` reads."""
    document = rrd_document(archives)
    root = Element("rrd")
    for name in ("version", "step", "lastupdate"):
        _add_text_element(root, name, document[name])
    for source in document["ds"]:
        element = SubElement(root, "ds")
        for name, value in source.items():
            _add_text_element(element, name, value)
    for archive in document["rra"]:
        element = SubElement(root, "rra")
        _add_text_element(element, "cf", archive["cf"])
        _add_text_element(element, "pdp_per_row", archive["pdp_per_row"])
        _add_text_element(SubElement(element, "params"), "xff", archive["params"]["xff"])
        prepared = SubElement(element, "cdp_prep")
        for _ in document["ds"]:
            source = SubElement(prepared, "ds")
            for name in ("primary_value", "secondary_value", "value"):
                _add_text_element(source, name, NAN)
            _add_text_element(source, "unknown_datapoints", 0)
        database = SubElement(element, "database")
        for values in archive["database"]:
            row = SubElement(database, "row")
            for value in values:
                _add_text_element(row, "v", value)
    return tostring(root)


def _with_nan(values: Sequence[float | None]) -> list[float | str]:
    return [NAN if value is None else value for value in values]


def _add_text_element(parent: Element, name: str, value: object) -> None:
    SubElement(parent, name).text = str(value)
