"""How `vmpool top` and `vmpool vm show` display metrics."""

from vmpool.client.output.load import charts, guest_usage, load_rows, series_of, sparkline

FOUND = {
    "meta": {
        "legend": [
            "AVERAGE:vm:a:cpu_avg",
            "AVERAGE:vm:a:vbd_xvda_read",
            "AVERAGE:vm:b:cpu_avg",
            "AVERAGE:host:h:memory_total_kib",
            "AVERAGE:host:h:memory_free_kib",
            "AVERAGE:vm:a:vbd_xvda_iops_read",
            "AVERAGE:vm:a:vbd_xvda_read_latency",
        ]
    },
    "data": [
        {"t": 10, "values": [0.5, 2_048, 0.75, 4, 1, 900, 7_000]},
        {"t": 5, "values": [0.25, 1_024, "NaN", 4, 4, 900, 7_000]},
    ],
}
NAMES = {"a": ("web", "h1"), "b": ("db", "h1"), "h": ("h1", "")}


def test_rows_are_sorted_by_what_is_asked_and_hosts_are_apart() -> None:
    rows = load_rows(FOUND, NAMES, by="cpu")
    assert [(row.kind, row.name, row.cpu) for row in rows] == [
        ("host", "h1", 0.0),
        ("vm", "db", 0.75),
        ("vm", "web", 0.5),
    ]
    assert rows[0].memory == 3_072
    assert rows[2].disk == 2_048
    assert [row.name for row in load_rows(FOUND, NAMES, by="disk")] == ["h1", "web", "db"]


def test_a_chart_runs_from_the_oldest_to_the_latest_value() -> None:
    assert sparkline([0.0, 0.5, 1.0], highest=1.0) == "▁▅█"
    assert len(sparkline([1.0] * 120)) == 40
    assert sparkline([]) == ""
    assert charts(series_of(FOUND)["vm", "a"]) == [("CPU", "▃▅ 50%"), ("disks", "▅█ 2 KiB/s")]
    assert charts({}) == []


def test_usage_that_the_guest_no_longer_reports_is_unknown() -> None:
    history = {"memory_used": [512.0]}
    latest = {"memory": 1_024, "memory_used": 512, "fs_used_C:\\": 1, "fs_size_C:\\": 3}
    assert guest_usage(history, latest) == [
        ("memory used", "▅ 512 B of 1 KiB"),
        ("file system", "C:\\  1 B of 3 B (34%)"),
    ]
    assert all(text.startswith("unknown") for _, text in guest_usage(history, {"memory": 1_024}))
    row = load_rows(FOUND, NAMES, by="memory")[-1]
    assert (row.memory_used, row.filesystem_usage) == (None, None)
