"""The Prometheus metrics of a running master."""

from typing import Any

import pytest
import XenAPI

from tests.e2e.conftest import MakeVm
from tests.e2e.sdk.metrics import measured
from tests.support.pool import RunningPool


def test_a_start_is_measured_as_call_as_command_and_as_append(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm
) -> None:
    call = {"class": "VM", "method": "start"}
    calls = measured(pool, "vmpool_api_call_duration_seconds_count", **call)
    commands = measured(pool, "vmpool_host_command_duration_seconds_count", command="StartDomain")
    appends = measured(pool, "vmpool_log_append_duration_seconds_count")

    xenapi.VM.start(make_vm(), False, False)

    assert measured(pool, "vmpool_api_call_duration_seconds_count", **call) == calls + 1
    assert measured(pool, "vmpool_api_call_duration_seconds_sum", **call) > 0
    assert commands + 1 == measured(
        pool, "vmpool_host_command_duration_seconds_count", command="StartDomain"
    )
    assert measured(pool, "vmpool_log_append_duration_seconds_count") > appends
    assert measured(pool, "vmpool_log_replay_duration_seconds_count") >= 1


def test_names_that_clients_invent_create_no_new_series(pool: RunningPool, xenapi: Any) -> None:
    unknown = {"class": "unknown", "method": "unknown"}
    before = measured(pool, "vmpool_api_call_duration_seconds_count", **unknown)
    for call in (xenapi.VM.fly, xenapi.nonsense):
        with pytest.raises(XenAPI.Failure, match="MESSAGE_METHOD_UNKNOWN"):
            call()
    assert measured(pool, "vmpool_api_call_duration_seconds_count", **unknown) == before + 2
