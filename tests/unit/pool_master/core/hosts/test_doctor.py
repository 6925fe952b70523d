"""Only a pool-admin reads the reports of a host, and the host's responses are not trusted."""

import pytest

from pool_master.core.api.classes import method_table
from pool_master.core.hosts import doctor
from shared.process.control_characters import UNSAFE_CHARACTERS
from shared.protocol.requests.diagnostics import (
    LOG_CHARACTERS_MAX,
    LOG_LINES_MAX,
    DiagnosticsResult,
    PackageStatus,
    PendingUpdate,
    ServiceLog,
)
from shared.xenapi.enums import Role
from shared.xenapi.errors import OperationNotAllowed
from tests.support.facts import HOST, a_pool
from tests.support.spec import given

HOSTILE = "\x1b[2J\u202e" * 1_000
A_HOST = given(*a_pool()).pool.hosts[HOST]


@pytest.mark.parametrize(
    "name",
    ["host.get_findings", "pool.get_findings", "host.get_package_status", "host.get_service_log"],
)
def test_a_report_needs_a_pool_admin_and_is_never_the_result_of_a_task(name: str) -> None:
    method = method_table()[name][1]
    assert (method.role, method.has_async) == (Role.POOL_ADMIN, False)


def test_findings_are_limited_and_passed_checks_do_not_displace_problems() -> None:
    passed = ({"level": "ok", "text": "fine"},) * 1_000
    (found,) = doctor.findings_of(DiagnosticsResult(findings=(*passed, {"x": "", "text": HOSTILE})))
    assert (found["level"], found["advice"]) == ("error", "")
    assert len(found["text"]) <= doctor.SENTENCE_CHARACTERS_MAX
    assert not UNSAFE_CHARACTERS.search(found["text"])
    assert len(doctor.findings_of(DiagnosticsResult(findings=passed))) == doctor.FINDINGS_MAX


def test_updates_are_limited() -> None:
    updates = (PendingUpdate(package=HOSTILE, installed=HOSTILE, available=HOSTILE),) * 2_000
    status = PackageStatus(
        updates=updates, lists_downloaded_s=2**62, reboot_reasons=(HOSTILE,) * 999
    )
    record = doctor.package_status_record(A_HOST, status)
    assert (len(record["updates"]), record["update_count"]) == (doctor.UPDATES_MAX, 2_000)
    assert len(str(record)) < 500_000
    assert "x1b" not in str(record)


def test_a_failed_report_does_not_claim_that_no_reboot_is_needed() -> None:
    with pytest.raises(OperationNotAllowed, match="timeout"):
        doctor.package_status_record(A_HOST, PackageStatus(error="timeout"))


@pytest.mark.parametrize("line", [HOSTILE, "a"], ids=["long", "short"])
def test_a_log_is_limited_to_its_end(line: str) -> None:
    text = doctor.log_text(A_HOST, ServiceLog(text=f"{line}\n" * 1_000 + "end"))
    assert text.endswith("\nend")
    assert len(text) <= LOG_CHARACTERS_MAX
    assert len(text.splitlines()) <= LOG_LINES_MAX
    assert not UNSAFE_CHARACTERS.search(text)
