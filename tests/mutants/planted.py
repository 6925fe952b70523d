"""The planted mutants: one deliberate bug for each kind of rule that the tests must enforce.

`old` must occur exactly once in its file, and the file must still compile with `new`. `tests`
should be few, fast, and specific to the rule.
"""

from dataclasses import dataclass
from typing import Final

from tests.mutants.mutant import Mutant
from tests.source_files import ROOT

_CORE: Final = "tests/unit/pool_master/core"
_SR_RULES: Final = "pool_master/core/rules/storage/sr_access.py"
_SCENARIO: Final = "tests/sim/test_scenarios.py::test_scenario_passes"
_HOST: Final = "tests/unit/host_agent/core"


@dataclass(frozen=True, slots=True, kw_only=True)
class Planted:
    """A bug that breaks `rule` by replacing `old` with `new` in `file`.

    At least one of `tests` must then fail.
    """

    rule: str
    file: str
    old: str
    new: str
    tests: tuple[str, ...]

    def as_mutant(self) -> Mutant:
        text = (ROOT / self.file).read_text(encoding="utf-8")
        offset = text.index(self.old)
        line = text.count("\n", 0, offset) + 1
        return Mutant(
            file=self.file,
            place=self.rule,
            operator="planted",
            offset=offset,
            old=self.old,
            new=self.new,
            lines=(line, line),
        )


LOG: Final = (
    Planted(
        rule="no call is answered before its events are in the event log",
        file="pool_master/shell/log/writer.py",
        old="            await self._store(data)\n",
        new="            _resolve(decided, refused)\n            await self._store(data)\n",
        tests=("tests/integration/hosts/test_host_link.py",),
    ),
    Planted(
        rule="with a single log server, no call is answered before its events are in the log "
        "replica",
        file="pool_master/shell/log/writer.py",
        old="        finally:\n            await writing\n",
        new="        finally:\n            pass\n",
        tests=("tests/integration/log/test_single_server.py",),
    ),
    Planted(
        rule="a command goes to a host only once its operation is in the log",
        file="pool_master/shell/log/writer.py",
        old=(
            "            await self._store(data)\n"
            "            self._apply(data, decisions.transaction)\n"
        ),
        new=(
            "            before = self.tail\n"
            "            self._apply(data, decisions.transaction)\n"
            "            self.tail, after = before, self.tail\n"
            "            await self._store(data)\n"
            "            self.tail = after\n"
        ),
        tests=("tests/integration/hosts/test_host_link.py",),
    ),
    Planted(
        rule="a writer whose append the event log rejects has been deposed",
        file="pool_master/shell/log/stream.py",
        old="            if await self._is_stored(data, expected_position, deadline):\n"
        "                return expected_position + 1\n"
        "            # A new leader of the stream",
        new="            if expected_position >= 0:\n"
        "                return expected_position + 1\n"
        "            # A new leader of the stream",
        tests=("tests/contract/test_event_log_contract.py",),
    ),
    Planted(
        rule="a log record with modified content is rejected",
        file="pool_master/core/log/hash_chain.py",
        old="    if actual_hash != stated_hash:\n",
        new="    if len(actual_hash) != len(stated_hash):\n",
        tests=(f"{_CORE}/log/test_records.py",),
    ),
    Planted(
        rule="a log record contains the hash of its predecessor",
        file="pool_master/core/log/hash_chain.py",
        old="    if record.previous_hash != expected_hash:\n",
        new="    if len(record.previous_hash) != HASH_BYTES:\n",
        tests=(f"{_CORE}/log/test_records.py",),
    ),
    Planted(
        rule="a savepoint contains every table",
        file="pool_master/core/state/savepoint.py",
        old="    for name in TABLE_TYPES:\n",
        new="    for name in list(TABLE_TYPES)[1:]:\n",
        tests=(f"{_CORE}/state/test_savepoint.py",),
    ),
    Planted(
        rule="the stored fields of an event are never renamed",
        file="pool_master/core/log/ha_events.py",
        old="    reason: str\n\n\nclass VmRestartAbandoned(",
        new="    why: str\n\n\nclass VmRestartAbandoned(",
        tests=("tests/golden/test_events.py",),
    ),
)

HOSTS: Final = (
    Planted(
        rule="a report is answered only once its events are in the log",
        file="pool_master/shell/hosts/link.py",
        old="            await self._await_reports(host, [self._enqueue_report(report) for report in reports])\n",
        new="            [self._enqueue_report(report) for report in reports]\n",
        tests=("tests/integration/hosts/test_host_link.py",),
    ),
    Planted(
        rule="a duplicate report changes nothing",
        file="pool_master/core/reconciler/reports.py",
        old="    if report.journal == host.journal and report.sequence <= host.report_sequence:\n",
        new="    if report.journal == host.journal and report.sequence < 0:\n",
        tests=(f"{_CORE}/reconciler/test_host_reports.py",),
    ),
    Planted(
        rule="a host rejects commands from a deposed leader",
        file="host_agent/core/control/admission.py",
        old="    if command.term < host.highest_term:\n",
        new="    if command.term < 0:\n",
        tests=(f"{_HOST}/control/test_admission.py",),
    ),
    Planted(
        rule="a host rejects commands that were sent before it was declared dead",
        file="host_agent/core/control/admission.py",
        old="    if command.host_epoch < host.host_epoch:\n",
        new="    if command.host_epoch < 0:\n",
        tests=(f"{_HOST}/control/test_admission.py",),
    ),
    Planted(
        rule="a host without a lease starts nothing",
        file="host_agent/core/control/admission.py",
        old="    if command.action.needs_lease and not host.may_start:\n",
        new="    if command.action.needs_lease and host.lease_wait_expired:\n",
        tests=(f"{_HOST}/control/test_admission.py",),
    ),
    Planted(
        rule="a finished command is answered from the journal, not run again",
        file="host_agent/core/control/journal_state.py",
        old="        evict_oldest(self.ended, self._commands_max)\n",
        new="        self.ended.pop(command_id, None)\n",
        tests=("tests/integration/agent/test_journal.py", "tests/integration/agent/test_agent.py"),
    ),
)

LEASES: Final = (
    Planted(
        rule="a host measures its lease from the time of the request",
        file="host_agent/core/control/lease.py",
        old="        valid_until = sent_at + grant.lease_s\n",
        new="        valid_until = sent_at + grant.lease_s + grant.fence_s\n",
        tests=(f"{_HOST}/control/test_lease.py",),
    ),
    Planted(
        rule="a host keeps its guests during the grace period",
        file="host_agent/core/control/lease.py",
        old="            run_until=max(run_until, granted_until),\n",
        new="            run_until=max(run_until, valid_until),\n",
        tests=(f"{_HOST}/control/test_lease.py",),
    ),
    Planted(
        rule="a host that has promised a peer to start nothing starts nothing",
        file="host_agent/core/control/lease.py",
        old="        return self.promised_until <= now < self.valid_until\n",
        new="        return now < self.valid_until\n",
        tests=(f"{_HOST}/control/test_lease.py",),
    ),
    Planted(
        rule="guests thaw only when the watchdog has the new deadline",
        file="host_agent/shell/lease/loop.py",
        old="        elif self._watchdog.is_up_to_date() and not self._is_killing:\n",
        new="        elif not self._is_killing:\n",
        tests=("tests/integration/agent/test_agent_freezing.py",),
    ),
    Planted(
        rule="an offline merge stops when its host's lease is lost",
        file="host_agent/shell/commands/merges.py",
        old="        return 0.0 if host.has_lost_lease(pending) else host.lease_left_s()\n",
        new="        return 60.0\n",
        tests=("tests/unit/host_agent/shell/commands/test_merges.py",),
    ),
    Planted(
        rule="the tools of an offline merge are killed when its host's lease expires",
        file="host_agent/shell/storage/files.py",
        old="        async with kill_tools_on_lease_expiry(merge, lease_left_s):\n",
        new="        async with kill_tools_on_lease_expiry(merge, lambda: 60.0):\n",
        tests=("tests/contract/storage/test_offline_merges.py::test_every_driver",),
    ),
    Planted(
        rule="the tools of an offline merge on a SAN are killed when the lease expires",
        file="host_agent/shell/storage/lvm/images.py",
        old="        async with kill_tools_on_lease_expiry(merge, lease_left_s):\n",
        new="        async with kill_tools_on_lease_expiry(merge, lambda: 60.0):\n",
        tests=("tests/contract/storage/test_offline_merges.py::test_every_driver",),
    ),
    Planted(
        rule="the agent gives an offline merge the rest of its own lease",
        file="host_agent/shell/lease/loop.py",
        old="        return self.guard.writes_until - self._clock()\n",
        new="        return self.guard.lease_s\n",
        tests=("tests/integration/agent/test_agent_lease.py::test_an_offline_merge",),
    ),
    Planted(
        rule="an unresponsive host is declared dead only after it has had time to self-fence",
        file="pool_master/core/leases/lease.py",
        old="        return self.lease_s + grace_s * (1 + CLOCK_DRIFT) + self.fence_s + self.margin_s\n",
        new="        return self.lease_s + grace_s * (1 + CLOCK_DRIFT) + self.margin_s\n",
        tests=(f"{_CORE}/leases/test_lease.py",),
    ),
    Planted(
        rule="a new leader counts the leases that its predecessor may have granted",
        file="pool_master/core/leases/authority.py",
        old="            return self.authority_until\n",
        new="            return self.unwitnessed_until\n",
        tests=(f"{_CORE}/leases/test_authority.py",),
    ),
    Planted(
        rule="a failed fence agent does not prove that the host is off",
        file="pool_master/shell/hosts/fencing.py",
        old="        if code != 0 or ",
        new="        if code < 0 or ",
        tests=("tests/integration/hosts/test_fence_agents.py",),
    ),
    Planted(
        rule="a power status is discarded if the host has requested a lease since the poll began",
        file="pool_master/shell/hosts/power_fencing.py",
        old="self._last_request_at(host) < poll_started_at and ",
        new="",
        tests=("tests/sim/test_scenarios.py::test_scenario_passes[fence-device-answers-late]",),
    ),
    Planted(
        rule="a miswired fence device stays untrusted",
        file="pool_master/core/ha/fence_devices.py",
        old="    if fingerprint in host.miswired_fence_devices:\n",
        new="    if not fingerprint:\n",
        tests=("tests/integration/hosts/test_power_fencing.py",),
    ),
    Planted(
        rule="if too many hosts are unresponsive at the same time, their VMs are not restarted",
        file="pool_master/core/ha/restart_throttle.py",
        old="    return record.ha_enabled and lost_count > limit\n",
        new="    return record.ha_enabled and lost_count > len(pool.hosts)\n",
        tests=(f"{_CORE}/ha/test_restart_throttle.py",),
    ),
)

API: Final = (
    Planted(
        rule="a session does only what its role allows",
        file="pool_master/core/rules/access/roles.py",
        old="    if not is_allowed(held, least, permission):\n",
        new="    if held not in Role:\n",
        tests=("tests/unit/pool_master/shell/api/test_roles.py",),
    ),
    Planted(
        rule="password hashes are hidden from readers of the event log",
        file="pool_master/core/log/codec.py",
        old='    if not getattr(event, "credential", ""):\n',
        new='    if getattr(event, "credential", ""):\n',
        tests=("tests/unit/pool_master/core/api/accounts/test_subjects.py",),
    ),
    Planted(
        rule="password guessing does not lock out the legitimate user",
        file="pool_master/shell/sessions/rate_limits.py",
        old="        return (user, client_network(address)) in self._trusted\n",
        new="        return (client_network(address), user) in self._trusted\n",
        tests=("tests/unit/pool_master/shell/sessions/test_accounts.py",),
    ),
    Planted(
        rule="an LDAP user with the same name as a group does not get the group's role",
        file="pool_master/shell/sessions/external_users.py",
        old="groups = {*map(normalize, user.groups)}",
        new="groups = {*map(normalize, (*user.groups, name))}",
        tests=("tests/unit/pool_master/shell/sessions/test_accounts.py",),
    ),
    Planted(
        rule="an internal error in one operation of a dead host does not block the others",
        file="pool_master/core/reconciler/host_death.py",
        old="    return contain_errors(\n"
        "        pool, subject, end, partial(fail_with_internal_error, operation.task, subject)\n    )\n",
        new="    return end()\n",
        tests=("tests/unit/pool_master/core/reconciler/test_internal_errors.py",),
    ),
    Planted(
        rule="allowed_operations lists only what would not be refused",
        file="pool_master/core/rules/allowed/vm_operations.py",
        old="if error(x) is None",
        new="if vm.power_state in ALLOWED_POWER_STATES[x]",
        tests=(f"{_CORE}/rules/allowed/test_allowed_operations.py",),
    ),
    Planted(
        rule="an operation is refused while a conflicting one is in progress",
        file="pool_master/core/rules/allowed/vm_operations.py",
        old="    if vm.current_operations and not _is_allowed_concurrently(operation, vm):\n",
        new="    if vm.current_operations and operation not in ADVERTISED:\n",
        tests=(f"{_CORE}/rules/allowed/test_allowed_operations.py",),
    ),
    Planted(
        rule="a host's memory is never overcommitted",
        file="pool_master/core/rules/capacity/placement.py",
        old="    return max(0, available)\n",
        new="    return max(available, promised(pool, host).memory)\n",
        tests=(f"{_CORE}/rules/capacity/test_placement.py",),
    ),
    Planted(
        rule="two guests never write to one disk",
        file="pool_master/core/rules/storage/disks.py",
        old="    return any(vm != for_vm for vm in users)\n",
        new="    return not writes and any(vm != for_vm for vm in users)\n",
        tests=(f"{_CORE}/devices/test_vm_disks.py",),
    ),
    Planted(
        rule="event.from omits no change since the token",
        file="pool_master/core/api/event_from.py",
        old="item[1].changed > since, reversed",
        new="item[1].changed > since + 1, reversed",
        tests=(f"{_CORE}/api/test_event_from.py",),
    ),
)

SAN: Final = (
    Planted(
        rule="a volume on a SAN is opened only after its last writer has let go or is fenced",
        file=_SR_RULES,
        old="            if not holder.volumes.get(name) or name == HEARTBEAT_VOLUME:\n",
        new="            if pool.is_lost(holder.host) or not holder.volumes.get(name):\n",
        tests=(f"{_SCENARIO}[san-late-write]",),
    ),
    Planted(
        rule="a change of a SAN's metadata ends only when LVM's process has exited",
        file="host_agent/shell/storage/sr_session.py",
        old="            self._may_be_changing = is_changing\n",
        new="            self._may_be_changing = False\n",
        tests=(f"{_SCENARIO}[san-stalled-lvm-command]",),
    ),
    Planted(
        rule="a volume on a SAN is removed only when no other host has it mapped",
        file=_SR_RULES,
        old="        mapped = (name for name in frees if name in holder.volumes)\n",
        new="        mapped = ()\n",
        tests=(f"{_SCENARIO}[san-stale-mapping-of-a-reader]",),
    ),
    Planted(
        rule="a host counts as fenced from a SAN only when its key is gone",
        file="pool_master/core/storage/sr_access.py",
        old="        if access.state is not KeyState.FENCED and not (access.key or is_current):\n",
        new="        if access.state is not KeyState.FENCED:\n",
        tests=(f"{_SCENARIO}[san-late-write]",),
    ),
    Planted(
        rule="only a dead host is fenced from a SAN",
        file=_SR_RULES,
        old="    return pool.is_lost(access.host) or not is_current_boot(pool, access)\n",
        new="    return True\n",
        tests=(f"{_SCENARIO}[san-late-write-after-forced-shutdown]",),
    ),
    Planted(
        rule="a fenced host gets a new key on a SAN only without stale mappings",
        file=_SR_RULES,
        old="    return tuple(x for x in active if x != HEARTBEAT_VOLUME and not is_retained(x))\n",
        new="    return ()\n",
        tests=(f"{_SCENARIO}[san-agent-returns-with-stale-mappings]",),
    ),
)

PLANTED: Final = (*LOG, *HOSTS, *LEASES, *API, *SAN)
