"""A host's reports leave its machine without secrets, and within their limits."""

from pathlib import Path

import pytest

from shared.protocol.requests.diagnostics import (
    LINE_CHARACTERS_MAX,
    LOG_CHARACTERS_MAX,
    ReadServiceLog,
    RunDiagnostics,
    ServiceLog,
)
from tests.support.fake_programs import fake_program
from vmpool.cli.log import host_report
from vmpool.cli.log.host_report import respond
from vmpool.machine.doctor import examination
from vmpool.machine.doctor.findings import Finding

INSTALLED = Path("/var/lib/vmpool/agent")
SECRET = "Zq8Zq8Zq8Zq8Zq8Zq8"


@pytest.fixture(autouse=True)
def _machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (etc := tmp_path / "etc").mkdir()
    (etc / "password").write_text(SECRET)
    monkeypatch.setattr(host_report, "MACHINE_DIRECTORY", etc)
    fake_program(tmp_path / "journalctl", f"cat {tmp_path}/journal", monkeypatch)


def read_log(data: Path = INSTALLED) -> ServiceLog:
    log = respond(ReadServiceLog(service="vmpool-agent"), data)
    assert isinstance(log, ServiceLog)
    return log


def test_no_part_of_a_secret_remains_where_a_log_is_cut(tmp_path: Path) -> None:
    filler = "x " * (LINE_CHARACTERS_MAX // 2 - 10)
    end = f'{filler}and then {SECRET}\n{filler}token="Zq8 Zq8 Zq8 Zq8 Zq8"\nis {SECRET}\n'
    middle = "y" * (LOG_CHARACTERS_MAX - len(end) - 10)
    (tmp_path / "journal").write_text(f"{SECRET}\n{middle}\n{end}")
    text = read_log().text
    assert "Zq8" not in text
    assert text.endswith("is [removed]\n")
    assert len(text) < 3 * LINE_CHARACTERS_MAX


def test_a_log_that_is_not_text_is_read_and_a_failure_is_reported(tmp_path: Path) -> None:
    assert read_log().error.startswith("journalctl failed")
    (tmp_path / "journal").write_bytes(b"a\xff\n")
    assert read_log().text == "a\ufffd\n"


def test_findings_have_no_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(examination, "examine", lambda: [Finding("error", f"invalid: {SECRET}")])
    assert "invalid: [removed]" in str(respond(RunDiagnostics(), INSTALLED))


def test_a_host_of_a_trial_pool_shows_its_own_log_without_that_pools_secrets(
    tmp_path: Path,
) -> None:
    for name in ("master", "logs"):
        (tmp_path / "up" / name).mkdir(parents=True)
    (tmp_path / "up/master/password").write_text("trial-and-error")
    (tmp_path / "up/logs/host2.log").write_text("it is trial-and-error\n")
    assert read_log(tmp_path / "up/host2/var/lib/vmpool/agent").text == "it is [removed]\n"
