"""The load metrics of hosts and VMs, as clients see them."""

import json
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode
from uuid import uuid4

import pytest

from tests.e2e.conftest import MakeVm
from tests.e2e.sdk.metrics import measured
from tests.support.cli import vmpool
from tests.support.http import download
from tests.support.pool import RunningPool, refusal, until

GIB = 1 << 30


def fetched(pool: RunningPool, path: str, **query: str) -> Any:
    """Return the JSON that a client gets, which logs in for this request alone."""
    asked = urlencode({"session_id": pool.log_in(), "json": "true", **query})
    return json.loads(download(f"{pool.server}{path}?{asked}"))


def test_the_load_of_a_vm_reaches_clients_and_its_memory_is_gone_from_its_host(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm, hosts: dict[str, str]
) -> None:
    host = hosts["host1"]
    metrics = xenapi.host.get_metrics(host)

    def in_use() -> int:
        # This includes the small VMs of other tests.
        total = int(xenapi.host_metrics.get_memory_total(metrics))
        return total - int(xenapi.host_metrics.get_memory_free(metrics))

    until(lambda: in_use() < GIB, what="memory metrics are available")
    sizes = ("memory_static_max", "memory_dynamic_max", "memory_dynamic_min", "memory_static_min")
    vm = make_vm("measured", **dict.fromkeys(sizes, str(GIB)))
    xenapi.VM.start_on(vm, host, False, False)
    uuid, host_uuid = xenapi.VM.get_uuid(vm), xenapi.host.get_uuid(host)

    def updates() -> Any:
        found = fetched(pool, "/rrd_updates", vm_uuid=uuid, host="true", interval="5")
        return found if f"AVERAGE:vm:{uuid}:cpu0" in found["meta"]["legend"] else None

    found = until(updates, what="the VM has metrics")
    latest = dict(zip(found["meta"]["legend"], found["data"][0]["values"], strict=True))
    assert 0 < latest[f"AVERAGE:vm:{uuid}:cpu0"] <= 1
    assert latest[f"AVERAGE:vm:{uuid}:memory"] == GIB
    assert latest[f"AVERAGE:host:{host_uuid}:memory_total_kib"] > 0
    assert found["data"][0]["t"] == found["meta"]["end"]
    brief = fetched(pool, "/rrd_updates", vms="false", host="true", host_uuid="all", start="-60")
    assert {name.split(":")[1] for name in brief["meta"]["legend"]} == {"host"}
    with pytest.raises(HTTPError, match="409"):
        fetched(pool, "/rrd_updates", start="9" * 30)
    until(lambda: in_use() >= GIB, what="the host has less memory")


@pytest.mark.parametrize("gone", ["vm_uuid", "host_uuid"])
def test_a_client_gets_no_metrics_for_objects_that_the_pool_no_longer_has(
    pool: RunningPool, gone: str
) -> None:
    found = fetched(pool, "/rrd_updates", host="true", start="-60", **{gone: str(uuid4())})
    assert found["meta"]["legend"] == found["data"] == []


def test_the_task_that_a_request_names_ends_with_it(pool: RunningPool, xenapi: Any) -> None:
    task, refused, odd = (xenapi.task.create(name, "") for name in ("load", "refused", "odd"))
    fetched(pool, "/rrd_updates", host="true", start="-60", cf="ave", task_id=task)
    assert xenapi.task.get_status(task) == "success"
    with pytest.raises(HTTPError):
        fetched(pool, "/vm_rrd", uuid="none", task_id=refused)
    assert xenapi.task.get_status(refused) == "failure"
    assert xenapi.task.get_error_info(refused) == ["UUID_INVALID", "VM", "none"]
    with pytest.raises(HTTPError):
        fetched(pool, "/rrd_updates", host="perhaps", task_id=odd)
    assert xenapi.task.get_error_info(odd) == ["INVALID_VALUE", "host", "perhaps"]


def test_a_running_vm_has_data_sources_and_an_archive_and_is_seen_by_prometheus_and_top(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm, hosts: dict[str, str]
) -> None:
    vm, host = make_vm("watched"), hosts["host2"]
    assert refusal(xenapi.VM.get_data_sources, vm)[0] == "VM_BAD_POWER_STATE"
    xenapi.VM.start_on(vm, host, False, False)
    uuid = xenapi.VM.get_uuid(vm)

    sources = until(lambda: xenapi.VM.get_data_sources(vm), what="the VM has metrics")
    (cpu,) = (source for source in sources if source["name_label"] == "cpu0")
    assert cpu["value"] > 0
    assert cpu["max"] == 1
    assert xenapi.VM.query_data_source(vm, "memory") == 64 << 20
    assert refusal(xenapi.VM.query_data_source, vm, "weight")[0] == "INVALID_VALUE"
    assert xenapi.host.query_data_source(host, "memory_total_kib") > 0
    assert {"cpu_avg", "loadavg"} <= {x["name_label"] for x in xenapi.host.get_data_sources(host)}
    assert str(xenapi.host.get_servertime(host)).startswith("20")

    archive = fetched(pool, "/vm_rrd", uuid=uuid)
    assert "cpu0" in [source["name"] for source in archive["ds"]]
    assert archive["rra"][0]["database"][-1] != ["NaN"] * len(archive["ds"])
    assert measured(pool, "vmpool_vm_memory_bytes", vm="watched", uuid=uuid) == 64 << 20

    rows = json.loads(vmpool(pool, "top", "--json").stdout)
    (row,) = (row for row in rows if row["uuid"] == uuid)
    assert (row["name"], row["host"]) == ("watched", "host2")
    assert row["cpu"] > 0
    assert "watched" in vmpool(pool, "top", "--once", "--sort", "memory").stdout
    assert "%" in vmpool(pool, "vm", "show", uuid).stdout


def test_a_full_file_system_is_shown_and_raises_an_alert(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("full", platform={"vmpool-is-full": "true"})
    xenapi.VM.start(vm, False, False)
    uuid = xenapi.VM.get_uuid(vm)

    def alerts() -> list[str]:
        found = xenapi.message.get_all_records().values()
        return [
            x["about"] for x in found if (x["name"], x["obj_uuid"]) == ("VM_FILESYSTEM_FULL", uuid)
        ]

    def usage() -> list[dict[str, Any]]:
        rows = json.loads(vmpool(pool, "top", "--json").stdout)
        return [row for row in rows if row["uuid"] == uuid and row["filesystem_usage"]]

    assert until(alerts, what="the alert is raised", timeout_s=90.0) == ["/"]
    (row,) = until(usage, what="a sample has the usage")
    assert row["filesystem_usage"] == 1
    assert 0 < row["memory_used"] <= row["memory"]
    labels = {"mountpoint": "/", "vm": "full", "uuid": uuid}
    assert measured(pool, "vmpool_vm_filesystem_used_bytes", **labels) == 10 * GIB
    assert "10 GiB of 10 GiB (100%)" in vmpool(pool, "vm", "show", uuid).stdout
