"""The steps of a recovery can be repeated, and it refuses a log replica that it cannot use."""

from functools import reduce
from pathlib import Path

import pytest

from pool_master.shell.log.replica import LogReplica
from vmpool.machine.config.certificate_authority import new_key, revoked_serials
from vmpool.machine.config.plan import DeployError, Machine, admit, new_plan
from vmpool.machine.config.service_keys import (
    issue_keys,
    new_keys,
    public_keys,
    sign_keys,
    with_certificates,
)
from vmpool.machine.joining.restored_pool import without_masters
from vmpool.machine.log_store.recovery import set_store_aside
from vmpool.machine.log_store.recovery_checks import preview_recovery


def test_the_survivor_becomes_the_first_master_of_a_pool_that_grows_as_usual() -> None:
    machines = [Machine(name=f"n{x}", address=f"10.0.0.{x}", serials=[x]) for x in range(1, 5)]
    old, _ = issue_keys(
        reduce(admit, machines, new_plan("lab", 3)), machines[2], new_keys(new_key())
    )
    plan = without_masters(old, machines[2])
    assert without_masters(plan, machines[2]) == plan
    assert [x.name for x in plan.members] == ["n3", "n4"]
    assert ([x.name for x in plan.master_machines], plan.arbiter, plan.replicas) == (
        ["n3"],
        "n3",
        1,
    )
    assert revoked_serials(plan.revocations) == {1, 2}

    plan = admit(plan, new := Machine(name="n1", address="10.0.0.1"))
    plan = with_certificates(plan, new, sign_keys(plan, new, public_keys(new_keys(new_key()))))
    assert [x.name for x in plan.master_machines] == ["n3", "n1"]
    assert len(plan.route_keys) == 2, "the routes would accept the servers of the old masters"


def test_a_repeated_attempt_keeps_the_original_store(tmp_path: Path) -> None:
    for content in ("original", "first attempt"):
        (tmp_path / "jetstream").mkdir()
        (tmp_path / "jetstream/block").write_text(content)
        for _ in range(2):
            set_store_aside(tmp_path, "kept")
    assert [x.name for x in tmp_path.iterdir()] == ["kept"]
    assert (tmp_path / "kept/block").read_text() == "original"


@pytest.mark.parametrize("state", ["missing", "empty", "overwritten"])
async def test_an_unusable_log_replica_is_refused(tmp_path: Path, state: str) -> None:
    path = tmp_path / "log.sqlite"
    if state == "empty":
        await (await LogReplica.open(path)).close()
    elif state == "overwritten":
        path.write_bytes(b"x" * 8_192)
    with pytest.raises(DeployError, match="restore a pool backup"):
        await preview_recovery(path, [])
