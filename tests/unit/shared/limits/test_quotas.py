"""No user can exhaust a shared resource, and every such resource has a quota."""

import re
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

from pool_master.shell.hosts.host_disk import CONCURRENT_REQUESTS_MAX
from pool_master.shell.server.protocol import HttpLimits
from shared.limits import quotas
from shared.limits.quotas import POOL, Quota, ServerBusy, SlotPool, owner_of
from shared.messaging.service import CONCURRENT_HANDLERS_MAX
from shared.settings.definitions import PARALLEL_COPIES_MAX

ROOT = Path(__file__).parents[4]
QUOTAS = {name: value for name, value in vars(quotas).items() if isinstance(value, Quota)}
EVICTING = ("SESSIONS", "TICKETS", "FINISHED_TASKS")
SOURCES = {
    str(path.relative_to(ROOT)): path.read_text(encoding="utf-8")
    for package in ("pool_master", "host_agent", "vmpool/machine", "shared")
    for path in (ROOT / package).rglob("*.py")
}
LIMITER = re.compile(r"\b(?:Semaphore|CapacityLimiter|LimitedListener|ServerBusy)\(")
# Every module with a concurrency limit, and why one user cannot hold all of its slots.
LIMITERS = {
    "host_agent/shell/drift/watch.py": "only the agent starts repairs",
    "host_agent/shell/incoming_migration/proxy.py": "only hosts connect",
    "host_agent/shell/lease/peers.py": "only hosts connect",
    "host_agent/shell/libvirt/quiescing.py": "every request has a time limit",
    "host_agent/shell/luns/machine_luns.py": "one limiter per probe",
    "host_agent/shell/metrics/endpoint.py": "every connection has a time limit",
    "host_agent/shell/reports/guest_watch.py": "one query per guest; slow guests have their own",
    "host_agent/shell/streams/server.py": "HOST_STREAMS",
    "host_agent/shell/transfers/nbd_server.py": "NBD_CONNECTIONS",
    "pool_master/shell/api/findings.py": "one limiter per call",
    "pool_master/shell/api/migration_checks.py": "one limiter per call",
    "pool_master/shell/audit/past_state.py": "LARGE_READS",
    "pool_master/shell/audit/queries.py": "a slot is held for one page, in the order of arrival",
    "pool_master/shell/hosts/fence_checks.py": "used by the leader alone",
    "pool_master/shell/hosts/power_fencing.py": "only status queries, each with a time limit",
    "pool_master/shell/http/streaming.py": "ends an outdated read, and has no slots",
    "pool_master/shell/leader/readiness.py": "a probe has a time limit",
    "pool_master/shell/server/server.py": "CALLS, EVENT_WAITS and CONSOLES",
    "pool_master/shell/transfers/http.py": "one limiter per transfer",
    "pool_master/shell/transfers/vms.py": "reports the per-user limit of bodies.py",
    "shared/messaging/jetstream.py": "used by the masters alone",
    "shared/messaging/service.py": "HOST_CONSOLES and TRANSFERS",
    "shared/process/slices.py": "a turn ends with the iteration of the event loop",
    "shared/process/threads.py": "a slot is held for one call, in the order of arrival",
    "shared/limits/quotas.py": "implements the quotas",
}


def take_all(slots: SlotPool, owner: str) -> int:
    before = len(slots)
    with suppress(ServerBusy):
        while True:
            slots.acquire(owner)
    return len(slots) - before


@pytest.mark.parametrize("name", [name for name in QUOTAS if name not in EVICTING])
def test_greedy_users_leave_slots_for_others_and_for_the_pool(name: str) -> None:
    quota = QUOTAS[name]
    slots = SlotPool(quota)
    assert take_all(slots, "eve") == quota.per_user_max
    assert f"limit of {quota.per_user_max} per user" in str(slots.refusal("eve"))
    assert all(take_all(slots, f"user {number}") for number in range(6))
    for number in range(6, 30):
        take_all(slots, f"user {number}")
    assert take_all(slots, POOL) == quota.reserved > 0
    slots.release(POOL)
    assert take_all(slots, "eve") == 0


@pytest.mark.parametrize("name", EVICTING)
def test_greedy_users_evict_only_their_own_entries(name: str) -> None:
    quota = QUOTAS[name]
    greedy = [f"user {number % 12}" for number in range(2 * quota.total_max)]
    owners = [*["bob"] * 5, *[POOL] * quota.reserved, *greedy]
    evicted = Counter(owners[index] for index in quota.surplus(enumerate(owners)))
    assert evicted["bob"] == evicted[POOL] == 0
    assert len(owners) - evicted.total() == quota.total_max
    assert quota.surplus(enumerate(["eve"] * (quota.per_user_max + 1))) == [0]


@pytest.mark.parametrize("name", QUOTAS)
def test_every_quota_is_used_and_documented(name: str) -> None:
    quota = QUOTAS[name]
    use = re.compile(rf"SlotPool(\(|, ){name}\b|\b{name}(\.refusal\(|\.surplus\(|, total_max=)")
    assert any(use.search(text) for text in SOURCES.values())
    row = f"| {quota.resource} | {quota.per_user_max} | {quota.total_max} | {quota.reserved} |"
    assert row in (ROOT / "docs/reference/quotas.md").read_text(encoding="utf-8")


def test_every_concurrency_limit_has_been_reviewed() -> None:
    """Give a new limit a quota if users can hold its slots, then add its module to LIMITERS."""
    assert {name for name, text in SOURCES.items() if LIMITER.search(text)} == LIMITERS.keys()


def test_the_quotas_fit_into_the_limits_below_them() -> None:
    connections = (quotas.CALLS, quotas.EVENT_WAITS, quotas.CONSOLES)
    assert sum(quota.total_max for quota in connections) < HttpLimits().connections_max
    requests = (
        2 * quotas.HOST_CONSOLES.total_max + CONCURRENT_REQUESTS_MAX * quotas.TRANSFERS.total_max
    )
    assert requests < CONCURRENT_HANDLERS_MAX
    assert min(quotas.TRANSFERS.reserved, quotas.TRANSFERS.per_user_max) >= 2 * PARALLEL_COPIES_MAX


def test_spellings_of_a_name_are_one_owner_and_never_the_pool() -> None:
    assert owner_of("Eve") == owner_of(" eve ")
    assert owner_of(" ") != POOL
