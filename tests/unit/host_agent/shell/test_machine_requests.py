"""The actions that pool-operators request on a host's machine."""

from pathlib import Path

import pytest

from host_agent.shell.machine_requests import RSYSLOG, MachineRequests
from host_agent.shell.power import SYSTEMCTL
from shared.protocol.requests.diagnostics import ForwardLog, RequestOutcome


@pytest.fixture
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A machine with rsyslog, whose systemd notes what it is told."""
    for name in (RSYSLOG, SYSTEMCTL):
        program = tmp_path / name
        program.write_text(f"#!/bin/sh\necho $* >>{tmp_path}/told\n")
        program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    return tmp_path


def orders_with(rules: Path | None) -> MachineRequests:
    return MachineRequests(lambda: None, rules)


@pytest.mark.parametrize(
    ("server", "sent_to"), [("log.example:5514", "log.example:5514"), ("fd00::1", "[fd00::1]")]
)
async def test_syslog_forwarding_can_be_turned_on_and_off(
    programs: Path, server: str, sent_to: str
) -> None:
    rules = programs / "rules"
    orders = orders_with(rules)
    assert await orders.forward_log(ForwardLog(server=server)) == RequestOutcome()
    assert rules.read_text().splitlines()[-1] == f"*.* @{sent_to}"
    assert await orders.forward_log(ForwardLog(server="")) == RequestOutcome()
    assert not rules.exists()
    assert (programs / "told").read_text() == 2 * "restart rsyslog\n"


@pytest.mark.parametrize("server", ["x\n*.* /etc/passwd", "x;format", "-x", "a b"])
async def test_an_invalid_syslog_server_is_not_written_to_the_configuration(
    programs: Path, server: str
) -> None:
    rules = programs / "rules"
    assert (await orders_with(rules).forward_log(ForwardLog(server=server))).error
    assert not rules.exists()


async def test_missing_rsyslog_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    answer = await orders_with(tmp_path / "rules").forward_log(ForwardLog(server="log.example"))
    assert answer.error == "rsyslog is not installed on the host"
