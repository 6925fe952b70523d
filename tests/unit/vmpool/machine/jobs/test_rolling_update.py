"""An update that is stopped on a master that has transferred the leadership."""

from typing import NoReturn

import pytest

from pool_master.core.hosts.update_order import Machine
from vmpool.client import retry
from vmpool.client.errors import ApiError, Interrupted, Unreachable
from vmpool.client.output.render import Terminal
from vmpool.client.settings import Target
from vmpool.machine.jobs.rolling_update import RollingUpdate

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
