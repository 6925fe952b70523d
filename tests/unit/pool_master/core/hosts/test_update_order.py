"""In which order an update takes the machines, and which packages it needs for them."""

import pytest

from pool_master.core.hosts.update_order import (
    Machine,
    assert_updatable,
    machines_in_update_order,
    next_batch,
)
from shared.settings.definitions import EVACUATED_FOR_UPDATE
from shared.xenapi.errors import OperationNotAllowed


def host(number: int, **changes: object) -> dict[str, object]:
    return {
        "name_label": f"n{number}",
        "address": f"10.0.0.{number}",
        "software_version": {"vmpool": "0.1.0"},
        "other_config": {},
        "enabled": True,
        **changes,
    }


def master(number: int, state: str, version: str = "0.1.0") -> dict[str, str]:
    return {"address": f"10.0.0.{number}", "state": state, "version": version, "system": ""}


def test_a_machine_with_a_master_is_updated_alone_even_if_that_master_is_down() -> None:
    hosts = {f"ref{number}": host(number) for number in range(1, 8)}
    masters = {"n1": master(1, "leader"), "n2": master(2, "standby")}
    masters["n7"] = master(7, "unreachable")
    batches = []
    while batch := next_batch(machines_in_update_order(hosts, masters), "0.2.0", 3):
        batches.append(" ".join(machine.name for machine in batch))
        for machine in batch:
            hosts[machine.host]["software_version"] = {"vmpool": "0.2.0"}
            masters.get(machine.name, {})["version"] = "0.2.0"
    assert batches == ["n3 n4 n5", "n6", "n7", "n2", "n1"]


def test_the_leader_is_updated_last_and_what_only_votes_is_not_forgotten() -> None:
    hosts = {f"ref{number}": host(number) for number in (1, 2, 4)}
    masters = {"n1": master(1, "leader"), "n2": master(2, "standby"), "n3": master(3, "standby")}
    found = machines_in_update_order(hosts, masters)
    assert [each.name for each in found] == ["n4", "n2", "n3", "n1"]
    assert all(each.is_at_version("0.1.0") for each in found)


def test_a_machine_is_updated_only_when_its_agent_and_master_are() -> None:
    (found,) = machines_in_update_order({"ref1": host(1)}, {"n1": master(1, "leader", "0.2.0")})
    assert not found.is_at_version("0.1.0")
    assert not found.is_at_version("0.2.0")


def test_an_interrupted_update_is_recognized_by_the_evacuated_machine() -> None:
    hosts = {"ref1": host(1, other_config={EVACUATED_FOR_UPDATE.key: ""}), "ref2": host(2)}
    assert [each.is_evacuated for each in machines_in_update_order(hosts, {})] == [True, False]


def test_an_evacuated_machine_is_completed_first_even_if_it_has_become_the_leader() -> None:
    hosts = {"ref1": host(1, other_config={EVACUATED_FOR_UPDATE.key: "true"}), "ref2": host(2)}
    masters = {"n1": master(1, "leader"), "n2": master(2, "standby")}
    (first,) = next_batch(machines_in_update_order(hosts, masters), "0.2.0", 3)
    assert first.name == "n1"


def test_a_master_that_is_long_gone_is_not_waited_for() -> None:
    masters = {"n1": master(1, "leader"), "n9": master(9, "unreachable")}
    assert [each.name for each in machines_in_update_order({"ref1": host(1)}, masters)] == ["n1"]


def machine(number: int, version: str, system: str) -> Machine:
    versions = frozenset({version})
    return Machine(name=f"n{number}", address="", versions=versions, system=system)


OLDER, NEWER = machine(1, "0.1.0", "debian12_amd64"), machine(2, "0.1.0", "debian13_amd64")


def test_each_machine_needs_the_package_for_its_release_and_architecture() -> None:
    small = machine(3, "0.1.0", "debian12_arm64")
    systems = {"debian12_amd64", "debian13_amd64"}
    assert_updatable([OLDER, NEWER], "0.2.0", systems)
    with pytest.raises(OperationNotAllowed, match=r"n3: .*add vmpool_0\.2\.0\+debian12_arm64\.deb"):
        assert_updatable([OLDER, NEWER, small], "0.2.0", systems)
    with pytest.raises(OperationNotAllowed, match=r"n2: .*vmpool_0\.2\.0\+debian13_amd64\.deb"):
        assert_updatable([OLDER, NEWER], "0.2.0", {"debian12_amd64"})


def test_a_container_is_replaced_before_all_others_are_updated() -> None:
    with pytest.raises(OperationNotAllowed, match=r"n3: .* update it to 0\.2\.0 manually first"):
        assert_updatable([OLDER, machine(3, "0.1.0", "")], "0.2.0", {OLDER.system})
    assert_updatable([OLDER, machine(3, "0.2.0", "")], "0.2.0", {OLDER.system})


def test_an_update_goes_back_only_while_a_machine_has_the_old_version() -> None:
    done = machine(1, "0.10.0", OLDER.system)
    assert_updatable([done, NEWER], "0.1.0", {OLDER.system, NEWER.system})
    with pytest.raises(
        OperationNotAllowed, match=r"to 0\.9\.0: all machines have 0\.10\.0 or newer"
    ):
        assert_updatable([done], "0.9.0", {OLDER.system})
    assert_updatable([machine(1, "0.9.0rc1", OLDER.system)], "0.9.0", {OLDER.system})


def test_a_development_version_is_older_than_its_release() -> None:
    with pytest.raises(OperationNotAllowed, match=r"all machines have 0\.3\.0 or newer"):
        assert_updatable([machine(1, "0.3.0", OLDER.system)], "0.3.0.dev0", {OLDER.system})
    with pytest.raises(OperationNotAllowed, match=r"add vmpool_0\.3\.0~dev0\+debian12_amd64\.deb"):
        assert_updatable([OLDER], "0.3.0.dev0", set())
