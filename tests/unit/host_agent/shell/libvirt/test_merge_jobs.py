"""`abort_merges` returns only when the domain has no merge left.

See docs/design/storage.md#merges.
"""

from dataclasses import dataclass

import libvirt
import pytest

from host_agent.shell.libvirt import merge_jobs
from shared.xenapi.errors import SrBackendFailure


@dataclass
class DomainWithEndedPull:
    """libvirt dismisses the pull after `refusals` attempts to abort it."""

    refusals: int
    is_busy: bool = False

    def UUIDString(self) -> str:
        return "00000000-0000-0000-0000-000000000001"

    def XMLDesc(self, _flags: int) -> str:
        return "<domain><devices><disk><target dev='vda'/></disk></devices></domain>"

    def blockJobInfo(self, _device: str, _flags: int) -> dict[str, int]:
        if self.is_busy:
            error = libvirt.libvirtError("cannot acquire state change lock")
            error.err = (libvirt.VIR_ERR_OPERATION_TIMEOUT,)
            raise error
        return {"type": libvirt.VIR_DOMAIN_BLOCK_JOB_TYPE_PULL} if self.refusals else {}

    def blockJobAbort(self, _device: str, _flags: int) -> None:
        self.refusals -= 1
        raise libvirt.libvirtError("a job in state 'concluded' cannot accept the verb 'cancel'")


def test_a_pull_that_has_just_ended_is_awaited() -> None:
    merge_jobs.abort_merges(domain := DomainWithEndedPull(refusals=2))
    assert not merge_jobs.merge_job(domain, "vda")


def test_a_pull_that_remains_fails_the_operation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(merge_jobs, "_ABORT_TIMEOUT_S", 0.01)
    with pytest.raises(SrBackendFailure, match="vda has not stopped"):
        merge_jobs.abort_merges(DomainWithEndedPull(refusals=10))


def test_a_failed_query_does_not_count_as_no_merge() -> None:
    with pytest.raises(libvirt.libvirtError, match="state change lock"):
        merge_jobs.abort_merges(DomainWithEndedPull(refusals=1, is_busy=True))
