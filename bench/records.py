"""Measures VM.get_all_records over JSON-RPC and XML-RPC, against serialization alone."""

import time
import urllib.request
import xmlrpc.client
from collections.abc import Callable
from functools import partial

import orjson

from bench.results import BenchmarkResult, median
from bench.scale.cluster import RealisticCluster
from tests.support.keys import client_tls
from vmpool.client.connections import encode_parameter

ROUNDS = 3


def measure_get_all_records(pool: RealisticCluster) -> list[BenchmarkResult]:
    """Measure the time from the request until the response is received, without parsing.

    No client may have read the records before, because the first call measures a cold cache.
    """
    session, method = pool.log_in(), "VM.get_all_records"
    call = orjson.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": [session]})
    json_rpc = partial(_post, f"{pool.server}/jsonrpc", call)
    xml_rpc = partial(_post, pool.server, xmlrpc.client.dumps((session,), method).encode())
    first_s = _time_call(json_rpc)
    json_s, xml_s = (
        median([_time_call(request) for _ in range(ROUNDS)]) for request in (json_rpc, xml_rpc)
    )
    vm_records = orjson.loads(json_rpc())["result"]
    json_baseline = _time_call(partial(orjson.dumps, vm_records))
    xml_baseline = _time_call(
        partial(
            xmlrpc.client.dumps,
            (encode_parameter(vm_records),),
            methodresponse=True,
            allow_none=True,
        )
    )
    rows = (
        ("JSON-RPC, first call", first_s, "orjson alone", json_baseline),
        ("JSON-RPC", json_s, "orjson alone", json_baseline),
        ("XML-RPC", xml_s, "xmlrpc.client alone", xml_baseline),
    )
    return [
        BenchmarkResult(
            name=f"{method}, {pool.size}, {variant}",
            value=value,
            unit="s",
            floor_name=baseline_name,
            floor=floor,
        )
        for variant, value, baseline_name, floor in rows
    ]


def _post(url: str, body: bytes) -> bytes:
    # httpx would take longer to receive a response of this size than the master takes to send it.
    with urllib.request.urlopen(url, body, context=client_tls()) as response:
        content: bytes = response.read()
    return content


def _time_call(function: Callable[[], object]) -> float:
    began = time.perf_counter()
    function()
    return time.perf_counter() - began
