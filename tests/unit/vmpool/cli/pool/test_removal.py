"""`vmpool host remove` selects the machine that the user sees in `vmpool host list`, or none."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from vmpool.cli.pool import removal
from vmpool.cli.pool.removal import find_machine
from vmpool.client.errors import NotFound, OperationError, UsageError

MACHINES = {"u1": {"name": "n1"}, "u2": {"name": "n2"}, "u3": {"name": "tiebreaker"}}


@pytest.mark.parametrize("wanted", ["u2", "n2", "oak"])
def test_a_renamed_machine_is_found_by_its_uuid_and_both_names(wanted: str) -> None:
    assert find_machine(MACHINES, {"u1": "n1", "u2": "oak"}, wanted) == ("u2", "n2")


def test_a_machine_without_a_host_is_found_by_its_name() -> None:
    assert find_machine(MACHINES, {}, "tiebreaker") == ("u3", "tiebreaker")


@pytest.mark.parametrize(
    "labels",
    [{"u1": "n2", "u2": "n1"}, {"u2": "n2", "revoked": "n2"}],
    ids=["exchanged labels", "the record of a revoked machine"],
)
def test_an_ambiguous_name_is_refused(labels: dict[str, str]) -> None:
    with pytest.raises(UsageError, match="several machines are named n2"):
        find_machine(MACHINES, labels, "n2")


def test_a_host_that_did_not_join_with_a_token_is_not_found() -> None:
    with pytest.raises(NotFound, match="host forget"):
        find_machine(MACHINES, {"u4": "manual"}, "manual")


def test_a_guest_that_stops_during_the_confirmation_does_not_lose_its_disks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    losses = [{"kind": "vm", "ref": "halted", "text": "disks of the VM web"}]
    answers = {
        "pool.get_machines": {"uuid": {"name": "n1"}},
        "host.get_all_records": {"ref": {"uuid": "uuid", "name_label": "n1"}},
        "host_metrics.get_live": True,
        "host.preview_removal": losses,
    }
    client, eject = Mock(call=lambda x, *_: answers.get(x, [])), Mock()
    stopped = losses[0] | {"ref": "running"}
    later = {"host.preview_removal": [*losses, stopped]}
    monkeypatch.setattr(removal, "pool_session", lambda _: nullcontext(client))
    monkeypatch.setattr(removal, "run_command_task", eject)
    monkeypatch.setattr(removal, "confirm", lambda *_, **__: answers.update(later))

    with pytest.raises(OperationError, match="also lose disks of the VM web"):
        removal.remove(Mock(), "n1", abandon_disks=True)
    eject.assert_not_called()
    removal.remove(Mock(), "n1", abandon_disks=True)
    eject.assert_called_once()
