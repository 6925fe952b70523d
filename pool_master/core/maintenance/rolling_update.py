"""API methods that start a rolling update and record its progress.

The machine service on the leader's machine performs the update
(`vmpool/machine/jobs/pool_update.py`). Each machine installs a package only if its digest was set
here, so the event log records what was installed and who requested it.
"""

import re
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import command
from pool_master.core.state.ejection import Ejection
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import PoolRecord
from pool_master.core.state.validation import Validation
from shared.limits.ranges import PARALLEL_UPDATES_MAX
from shared.xenapi.enums import Role
from shared.xenapi.errors import OperationNotAllowed, ValueNotSupported

_PACKAGE: Final = r"[a-z0-9.-]+_[a-z0-9]+=[0-9a-f]{64}"
_VALUE_PATTERNS: Final = {
    "version": re.compile(r"[A-Za-z0-9.~-]+"),
    "packages": re.compile(f"{_PACKAGE}( {_PACKAGE})*"),
    "in_place": re.compile("true|false"),
    "allow_overcommit": re.compile("true|false"),
    "parallel": re.compile("|".join(map(str, range(1, PARALLEL_UPDATES_MAX + 1)))),
}
_REQUIRED_KEYS: Final = {"version", "packages"}


@call(command, role=Role.POOL_ADMIN, of="pool")
def set_software_update(pool: Pool, self: PoolRecord, value: dict[str, str]) -> list[ev.Event]:
    """vmpool extension: update all machines to a version, by default one at a time.

    An empty map stops the update or patch run without rolling it back. Otherwise `version` and
    `packages` are required.

    `packages` is a space-separated list with the digest of the package for each release and
    architecture, such as debian12_amd64=SHA256. PUT /update uploads the files and makes this call.

    With `in_place`, VMs are not migrated. The update also chooses that mode itself if a guest has a
    local disk, or if a pool of one or two hosts cannot evacuate one.

    With `allow_overcommit`, hosts are evacuated even if that
    breaks the failover plan. `parallel` (1 to 8) is the number of hosts without a master that are
    updated concurrently, as far as the free memory and the failover plan allow.
    """
    for key, text in value.items():
        if key not in _VALUE_PATTERNS or not _VALUE_PATTERNS[key].fullmatch(text):
            raise ValueNotSupported(
                "software_update",
                f"{key}={text}",
                "unknown key or invalid value; see the API reference",
            )
    if value and not value.keys() >= _REQUIRED_KEYS:
        raise ValueNotSupported(
            "software_update", value, "the keys version and packages are required"
        )
    if value and "patch" in self.software_update and not self.is_checking_packages:
        raise OperationNotAllowed(
            "a patch run has not ended; wait for it, or end it with `vmpool pool patch --end`"
        )
    if value:
        assert_can_update(pool)
    return [set_update_field(self, value)]


def assert_can_update(pool: Pool) -> None:
    """Raise OperationNotAllowed if other work on the machines excludes an update or a patch run."""
    if pool.in_flight(Ejection):
        raise OperationNotAllowed("a machine is being removed; start the update after the removal")
    if pool.in_flight(Validation):
        raise OperationNotAllowed(
            "the pool is being validated; cancel that task, or start the update afterwards"
        )


@call(command, role=Role.POOL_ADMIN, of="pool")
def report_software_update(self: PoolRecord, packages: str, step: str) -> list[ev.Event]:
    """vmpool extension: record `step` as the current step of the rolling update.

    `packages` identifies the update. The call fails unless it equals the `packages` of the update
    in progress.
    """
    if self.software_update.get("packages") != packages:
        raise OperationNotAllowed("this update is no longer in progress")
    return [set_update_field(self, {**self.software_update, "step": step})]


def end_update(record: PoolRecord, problem: str) -> ev.Event:
    """Return the event that ends the update.

    If `problem` is empty, the update is cleared. Otherwise the problem is recorded, and the update
    is paused until it is set again.
    """
    return set_update_field(record, {**record.software_update, "error": problem} if problem else {})


def set_update_field(record: PoolRecord, value: dict[str, str]) -> ev.Event:
    """Return the event that replaces the pool's `software_update`."""
    return ev.FieldSet(object_class="pool", ref=record.ref, field="software_update", value=value)
