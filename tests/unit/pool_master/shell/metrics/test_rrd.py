"""Metrics in XenServer's RRD format."""

import asyncio
import json
from xml.etree import ElementTree

from pool_master.shell.hosts.queries import merge_tables
from pool_master.shell.metrics.rrd import (
    Export,
    rrd_json,
    rrd_xml,
    xport_json,
    xport_xml,
)
from shared.protocol.requests.metrics import ARCHIVE_ROWS, Column, Consolidation, MetricRows, Row

ONE = MetricRows(columns=(Column("h", "loadavg"),), rows=(Row(5, (1.5,)), Row(10, (2.5,))))
OTHER = MetricRows(columns=(Column("v", "cpu0"),), rows=(Row(10, (0.5,)), Row(15, (None,))))


def exported() -> Export:
    return Export(
        metrics=asyncio.run(merge_tables([ONE, OTHER])),
        hosts=frozenset({"h"}),
        step_s=5,
        start_s=1,
        consolidation=Consolidation.MAX,
    )


def test_rows_of_several_hosts_join_by_time_the_newest_first() -> None:
    assert json.loads(b"".join(xport_json(exported()))) == {
        "meta": {
            "start": 5,
            "step": 5,
            "end": 15,
            "rows": 3,
            "columns": 2,
            "legend": ["MAX:host:h:loadavg", "MAX:vm:v:cpu0"],
        },
        "data": [
            {"t": 15, "values": ["NaN", "NaN"]},
            {"t": 10, "values": [2.5, 0.5]},
            {"t": 5, "values": [1.5, "NaN"]},
        ],
    }


def test_xml_has_the_same_rows_as_json() -> None:
    root = ElementTree.fromstring(b"".join(xport_xml(exported())))
    assert [entry.text for entry in root.iterfind("meta/legend/entry")] == [
        "MAX:host:h:loadavg",
        "MAX:vm:v:cpu0",
    ]
    assert [[cell.text for cell in row] for row in root.iterfind("data/row")] == [
        ["15", "NaN", "NaN"],
        ["10", "2.5", "0.5"],
        ["5", "1.5", "NaN"],
    ]


def test_an_archive_has_all_its_rows_the_oldest_first() -> None:
    archives = {(5, Consolidation.AVERAGE): ONE, (60, Consolidation.AVERAGE): MetricRows()}
    fine, minutes = json.loads(rrd_json(archives))["rra"]
    assert fine["database"][-2:] == [[1.5], [2.5]]
    assert len(fine["database"]) == ARCHIVE_ROWS[5]
    assert minutes["pdp_per_row"] == 12
    assert minutes["database"] == [["NaN"]] * ARCHIVE_ROWS[60]
    assert len(ElementTree.fromstring(rrd_xml(archives)).findall("rra/database/row")) == 240
