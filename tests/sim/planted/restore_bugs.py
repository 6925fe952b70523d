"""Planted bugs in the verification of disks (I47), of the log (I61) and of SRs (I62)."""

from typing import Any

import pytest

from host_agent.shell.commands import runner
from pool_master.core.log.restore_events import DiskRecordsOutdated
from pool_master.core.log.storage_events import VdiCreated
from pool_master.core.state.storage import StorageTask
from pool_master.core.storage import sr
from pool_master.core.storage.comparison import compare_sr
from pool_master.core.storage.operations import begin_storage
from pool_master.shell.hosts.log_marks import LogMarks
from pool_master.shell.log import restore
from pool_master.shell.log.follower import Follower

Patch = pytest.MonkeyPatch


def trusts_the_disks_of_a_restored_log(patch: Patch) -> None:
    decide = restore.decide_pool_restore  # type: ignore[attr-defined]

    def trusting(*values: Any, **options: Any) -> Any:
        return [x for x in decide(*values, **options) if not isinstance(x, DiskRecordsOutdated)]

    patch.setattr(restore, "decide_pool_restore", trusting)


def collects_found_disks_as_garbage(patch: Patch) -> None:
    def collecting(pool: Any, record: Any, scan: Any, observed: Any) -> Any:
        events = compare_sr(pool, record, scan, observed)
        kind, where = StorageTask.DESTROY, {"host": scan.host, "sr": scan.sr}
        found = [x.vdi for x in events if isinstance(x, VdiCreated) and x.managed]
        return [*events, *(begin_storage(x, "VDI.destroy", kind, vdi=x, **where) for x in found)]

    patch.setattr(sr, "compare_sr", collecting)


def ignores_the_marks_of_hosts(patch: Patch) -> None:
    patch.setattr(LogMarks, "_is_settled", lambda *_: True)


def takes_old_marks_for_lost_records(patch: Patch) -> None:
    patch.setattr(Follower, "recent_hash", lambda self, _position: self.tail.hash)


def uses_an_sr_without_checking_its_generation(patch: Patch) -> None:
    async def skip(*_: object) -> None:
        pass

    patch.setattr(runner, "check_generations", skip)
