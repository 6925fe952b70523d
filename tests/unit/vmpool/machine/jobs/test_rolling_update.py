"""The mode of an update, and one that is stopped after it has transferred the leadership."""

from typing import Any, NoReturn

import pytest

from pool_master.core.hosts.update_order import Machine
from tests.support.facts import a_pool, running
from tests.support.spec import Example, bind, given
from tests.support.storage import an_sr, vbd_created, vdi_created
from vmpool.client import retry
from vmpool.client.errors import ApiError, Interrupted, Unreachable
from vmpool.client.output.render import Terminal
from vmpool.client.settings import Target
from vmpool.machine.jobs.rolling_update import RollingUpdate, needs_in_place

TARGET = Target(servers=("https://n1",), user="", password="", ca_file="", is_insecure=False)
HOST = Machine(name="n1", address="", versions=frozenset(), system="", host="h", is_enabled=True)


def test_a_former_leader_does_not_wait_to_put_its_host_back_into_service(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The installation of the package restarts vmpool-machine, which waits for this process."""
    responses = [Unreachable("the master restarts"), ApiError(["HOST_IS_SLAVE", "n2"])]

    def log_in(_target: Target) -> NoReturn:
        assert responses, "the update still waits for a master that does not lead"
        raise responses.pop(0)

    def interrupt(_update: RollingUpdate, _batch: list[Machine]) -> NoReturn:
        raise Interrupted("stopped")

    monkeypatch.setattr(retry, "open_client", log_in)
    monkeypatch.setattr(retry, "POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr(RollingUpdate, "_retry", lambda _update, _operation: [HOST])
    monkeypatch.setattr(RollingUpdate, "_evacuate", interrupt)
    with pytest.raises(Interrupted):
        RollingUpdate(TARGET, "99.0", print, Terminal(), in_place=False).run()
    assert "the new leader continues" in "".join(capsys.readouterr())


class CoreClient:
    """A client of a pool without a shell."""

    def __init__(self, example: Example) -> None:
        self._example = example

    def call(self, method: str, *arguments: Any) -> Any:
        if bind(method, *arguments)[0].decide is None:
            return self._example.answer(method, *arguments)
        if refusal := self._example.when_called(method, *arguments).refusal:
            raise ApiError(refusal.description)
        return None


@pytest.mark.parametrize(
    ("hosts", "has_local_disk", "is_in_place"),
    [(1, False, True), (2, False, False), (3, False, False), (3, True, True)],
)
def test_an_update_is_in_place_only_if_the_layout_prevents_evacuations(
    hosts: int, *, has_local_disk: bool, is_in_place: bool
) -> None:
    created, *started = running()
    disk = (*an_sr(1, type="file"), vdi_created(), vbd_created()) if has_local_disk else ()
    client: Any = CoreClient(given(*a_pool(hosts), created, *disk, *started))
    assert needs_in_place(client, allow_overcommit=False) == is_in_place
