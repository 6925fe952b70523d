"""A forecast reads the log replica of a running pool, and shows a scoped user only the scope."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from pool_master.core.state.protection.host_replication import StepFailure
from pool_master.core.state.with_changes import with_changes
from shared.forecast.results import VmForecast
from tests.support.cli import create_vm, json_output, vmpool
from tests.support.pool import running_pool
from vmpool.simulator.forecast.cases import kill_case
from vmpool.simulator.forecast.outcomes import forecast_case
from vmpool.simulator.runs.incident import load_incident

pytestmark = [
    pytest.mark.nats,
    pytest.mark.nightly,
    pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd"),
]
HOUR_S = 3_600
PASSWORD = "a long password of alice"


def create_local_sr(api: Any, host: str, directory: Path) -> str:
    directory.mkdir()
    ref, config = api.host.get_by_name_label(host)[0], {"location": str(directory)}
    return str(api.SR.create(ref, config, "0", host, "", "file", "user", False, {}))


def outcome_later(savepoint: Path, after_s: int, **replication: Any) -> VmForecast:
    """Return the outcome for the VM "local" at a later time, with a changed replication."""
    incident = load_incident(savepoint)
    vm = incident.vm("local")
    assert vm.replication is not None
    incident.pool.time_us += after_s * 1_000_000
    incident.pool.put(with_changes(vm, replication=with_changes(vm.replication, **replication)))
    case = forecast_case(incident, kill_case(incident, ["host2"]))
    return next(x for x in case.vms if x.vm == vm.ref)


def test_a_running_pool_is_forecast_with_its_replicas_and_scopes(tmp_path: Path) -> None:
    with running_pool(tmp_path) as pool, pool.session() as api:
        host = api.host.get_by_name_label("host2")[0]
        local, _ = (create_local_sr(api, name, tmp_path / name) for name in ("host2", "host3"))
        create_vm(pool, "local", "--disk", "1MiB", "--sr", api.SR.get_uuid(local))
        shared = api.VM.get_by_uuid(create_vm(pool, "shared", "--disk", "1MiB"))
        api.VM.add_tags(shared, "team")
        for vm in (shared, *api.VM.get_by_name_label("local")):
            api.VM.start_on(vm, host, False, False)
        vmpool(pool, "vm", "replicate", "local", "--to", "host3", "--every", "1h", "--wait")
        vmpool(pool, "vm", "protect", "local", "shared")
        vmpool(pool, "ha", "enable")
        scope = ("--role", "read-only", "--scope", "tag:team")
        vmpool(pool, "user", "create", "alice", *scope, stdin=PASSWORD)

        (case,) = json_output(pool, "ha", "forecast", "--kill", "host2")["cases"]
        vms = {vm["name"]: vm for vm in case["vms"]}
        assert vms["local"]["restarted_on"] == "host3"
        assert vms["local"]["data_loss_s"] >= HOUR_S
        assert vms["shared"]["data_loss_s"] is None
        assert "disk locked" in [wait["cause"] for wait in vms["shared"]["waits"]]
        assert api.VM.get_resident_on(shared) == host

        (tmp_path / "password").write_text(PASSWORD)
        login = ("--user", "alice", "--password-file", str(tmp_path / "password"))
        printed = vmpool(pool, *login, "ha", "forecast", "--kill", "host2", "--json").stdout
        assert [vm["name"] for vm in json.loads(printed)["cases"][0]["vms"]] == ["shared"]
        vmpool(pool, "log", "savepoint", str(savepoint := tmp_path / "pool.savepoint"))

    # The simulated pool creates the replica that is due, but does not repair a failing replication.
    assert outcome_later(savepoint, HOUR_S).data_loss_s == HOUR_S
    failing = {"failure": StepFailure(code="SR_FULL", text="SR_FULL"), "is_overdue": True}
    assert (outcome_later(savepoint, 9 * HOUR_S, **failing).data_loss_s or 0) >= 9 * HOUR_S
    assert outcome_later(savepoint, 9 * HOUR_S, loss_s_max=2 * HOUR_S, **failing).stays_down
