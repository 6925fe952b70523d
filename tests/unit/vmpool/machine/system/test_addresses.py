"""Detecting that a machine's address has changed."""

import socket
from pathlib import Path

import pytest

from vmpool.machine.system import addresses
from vmpool.machine.system.addresses import ADDRESS_HISTORY, AddressTracker

NEW = "10.0.0.9"


@pytest.fixture
def own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The machine's addresses."""
    found = {"10.0.0.2"}
    (tmp_path / ADDRESS_HISTORY).parent.mkdir(parents=True)
    monkeypatch.setattr(addresses, "is_local_address", found.__contains__)
    monkeypatch.setattr(addresses, "address_towards", lambda _: NEW)
    monkeypatch.setattr(addresses, "has_address_conflict", lambda _: False)
    monkeypatch.setattr(addresses, "GRACE_PERIOD_S", 0.0)
    return found


def test_a_machine_that_loses_its_address_adopts_the_new_one(own: set[str], tmp_path: Path) -> None:
    assert AddressTracker(tmp_path).current("10.0.0.2") == "10.0.0.2"
    own.clear()
    # given: the service restarts repeatedly, and loses the new address too before checking it
    assert AddressTracker(tmp_path).current("10.0.0.2") == NEW
    assert AddressTracker(tmp_path).current("10.0.0.2") == NEW
    assert AddressTracker(tmp_path).is_lost(NEW)


def test_a_machine_goes_back_to_its_own_network_and_stays_there(
    own: set[str], tmp_path: Path
) -> None:
    machine = AddressTracker(tmp_path)
    machine.current("10.0.0.2")
    own.clear()
    own.add(NEW)
    assert machine.current("10.0.0.2") == machine.current(NEW, ["10.0.0.2"]) == NEW
    own.add("10.0.0.2")
    assert machine.current(NEW, ["10.0.0.2"]) == "10.0.0.2"
    assert machine.current("10.0.0.2", ["10.0.0.2", NEW]) == "10.0.0.2"


def test_a_machine_does_not_take_an_address_that_another_one_has(
    own: set[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = AddressTracker(tmp_path)
    machine.current("10.0.0.2")
    own.clear()
    monkeypatch.setattr(addresses, "has_address_conflict", NEW.__eq__)
    assert machine.current("10.0.0.2") == "10.0.0.2"


def test_an_address_that_was_never_local_is_retained_as_nat(own: set[str], tmp_path: Path) -> None:
    assert own
    assert AddressTracker(tmp_path).current("192.0.2.7") == "192.0.2.7"


def test_a_brief_loss_of_the_address_is_ignored(
    own: set[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(addresses, "GRACE_PERIOD_S", 30.0)
    machine = AddressTracker(tmp_path)
    machine.current("10.0.0.2")
    own.clear()
    assert machine.current("10.0.0.2") == machine.current("10.0.0.2") == "10.0.0.2"


def test_a_machine_that_is_known_by_a_name_keeps_it_while_no_name_server_answers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / ADDRESS_HISTORY).parent.mkdir(parents=True)
    monkeypatch.setattr(addresses, "GRACE_PERIOD_S", 0.0)
    machine = AddressTracker(tmp_path)
    assert machine.current("localhost") == "localhost"

    def unanswered(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    monkeypatch.setattr(socket, "getaddrinfo", unanswered)
    assert machine.current("localhost") == "localhost"
