"""Computes which host failures cost the pool its quorum, and how many failures it tolerates.

The failover plan (ha/planner.py) considers only capacity. But only a leader restarts VMs, and a
leader needs a majority of the masters that store the log. Hosts usually run those masters too, so
some of the failures that the plan tolerates leave no leader. Witnesses do not change this count:
they are the same masters, and affect only how soon a new leader may restart VMs
(docs/design/leases-and-fencing.md#witnesses).

The state of the masters is not in the log, so the API's shell supplies it.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import comb
from typing import Annotated, Final

from pool_master.core.hosts.update_order import UNREACHABLE
from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import host_of
from pool_master.core.schema.datamodel import STRING, map_of, shell_call
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import host_part_of
from shared.limits.ranges import HOST_FAILURES_RANGE
from shared.xenapi.enums import Role
from shared.xenapi.refs import HostRef

# The fewest masters that keep a quorum when one fails.
REDUNDANT_MASTERS: Final = 3
# Larger numbers of combinations are described by a percentage.
COMBINATIONS_SHOWN_MAX: Final = 1_000_000
_UNKNOWN: Final = "The state of the masters is not known. Check the quorum again later."

Masters = Mapping[str, Mapping[str, str]]


@call(
    shell_call, name="ha_compute_quorum_loss", returns=map_of(STRING, STRING), role=Role.READ_ONLY
)
@dataclass(frozen=True, slots=True, kw_only=True)
class ComputeQuorumLoss:
    """vmpool extension: count the host failures that would lose the quorum of masters.

    The call considers all combinations of n live hosts that can fail in addition to failed_hosts.
    Without a quorum no VM is restarted, regardless of the failover plan.

    The result has the keys failures (n, or the number of hosts if that is less), combinations,
    combinations_without_quorum, tolerated_failures (the largest number of host failures that never
    loses the quorum), and warning (a text for operators, empty if no combination loses the quorum).
    It has only a warning while the leader does not know which masters store the event log. See
    docs/how-to/high-availability.md#loss-of-quorum.
    """

    n: Annotated[int, HOST_FAILURES_RANGE]
    failed_hosts: tuple[HostRef, ...] = ()


@call(shell_call, name="get_fault_tolerance", returns=map_of(STRING, STRING), role=Role.READ_ONLY)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetFaultTolerance:
    """vmpool extension: state how many further failures the pool tolerates now.

    The key host_failures is the number of host failures after which all protected VMs restart. It
    considers the failover plan, the quorum of masters, and a pause of high availability. The keys
    masters and working_masters count the masters that store the event log. These numbers are
    missing while they are not known.

    The keys failover and quorum are sentences for operators. The keys failover_level and
    quorum_level rate them as good, info or warning. The key is_degraded is true if a lack of
    capacity or a failed master keeps host_failures below the configured number.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class Quorum:
    """The masters that count for the quorum, by name.

    Attributes:
        voters: all masters that store the event log.
        needed: the number of voters that form a quorum.
        down: the voters that are unreachable or faulty.
        on_hosts: the host of each working voter that shares its machine with a host.
    """

    voters: Sequence[str]
    needed: int
    down: Sequence[str]
    on_hosts: Mapping[str, HostRef]


def quorum_loss(pool: Pool, masters: Masters, request: ComputeQuorumLoss) -> dict[str, str]:
    """Return the result of pool.ha_compute_quorum_loss, given that of pool.get_masters.

    It has only the key `warning` if the `log_store_state` of any master is unknown.

    Raises:
        HandleInvalid: one of `request.failed_hosts` does not exist.
    """
    failed = [host_of(pool, ref).ref for ref in request.failed_hosts]
    if not _is_known(masters):
        return {"warning": _UNKNOWN}
    quorum = _quorum_of(pool, masters)
    hosts = [ref for ref in pool.hosts if pool.is_reachable(ref) and ref not in failed]
    failures = max(0, min(request.n, len(hosts)))
    hosts_with_voter = sum(host in hosts for host in quorum.on_hosts.values())
    working = (
        len(quorum.voters) - len(quorum.down) - sum(x in failed for x in quorum.on_hosts.values())
    )
    spare = working - quorum.needed
    total = comb(len(hosts), failures)
    fatal = sum(
        comb(hosts_with_voter, lost) * comb(len(hosts) - hosts_with_voter, failures - lost)
        for lost in range(max(0, spare + 1), min(hosts_with_voter, failures) + 1)
    )
    warning = f"{_describe_loss(fatal, total, failures)} {_advice(quorum)}" if fatal else ""
    return {
        "failures": str(failures),
        "combinations": str(total),
        "combinations_without_quorum": str(fatal),
        "tolerated_failures": str(max(0, spare) if hosts_with_voter > spare else len(hosts)),
        "warning": warning,
    }


def fault_tolerance(pool: Pool, masters: Masters) -> dict[str, str]:
    """Return the result of pool.get_fault_tolerance, given that of pool.get_masters."""
    count, level, text = _failover_statement(pool, masters)
    record = pool.record
    is_short = count is not None and count < record.ha_host_failures_to_tolerate
    has_fault = record.ha_overcommitted or _lacks_master(_quorum_of(pool, masters))
    found = {
        "failover": text,
        "failover_level": level,
        "is_degraded": str(record.is_ha_active and is_short and has_fault).lower(),
    }
    if count is not None:
        found["host_failures"] = str(count)
    if not _is_known(masters):
        return found | {"quorum": _UNKNOWN, "quorum_level": "warning"}
    quorum = _quorum_of(pool, masters)
    is_redundant = len(quorum.voters) >= REDUNDANT_MASTERS
    return found | {
        "masters": str(len(quorum.voters)),
        "working_masters": str(len(quorum.voters) - len(quorum.down)),
        "quorum": _quorum_statement(pool, quorum),
        "quorum_level": "warning" if quorum.down else "good" if is_redundant else "info",
    }


def _lacks_master(quorum: Quorum) -> bool:
    # Unless NATS names the masters, one that was stopped cleanly is no longer a voter.
    return bool(quorum.down) or 1 < len(quorum.voters) < REDUNDANT_MASTERS


def _failover_statement(pool: Pool, masters: Masters) -> tuple[int | None, str, str]:
    """Return the number of tolerated host failures (None if unknown), a level and a sentence."""
    record = pool.record
    capacity, wanted = record.ha_plan_exists_for, record.ha_host_failures_to_tolerate
    if not record.ha_enabled:
        return 0, "info", "High availability is disabled, so no VM fails over."
    if not record.is_ha_active:
        return 0, "warning", "High availability is paused, so no VM fails over."
    if not wanted:
        text = (
            "No capacity is reserved for a failover, because 0 host failures are to be tolerated."
        )
        return 0, "warning", text
    if not _is_known(masters):
        return None, "warning", _UNKNOWN
    safe = int(quorum_loss(pool, masters, ComputeQuorumLoss(n=0))["tolerated_failures"])
    count = min(capacity, safe)
    text = f"The pool tolerates {_failures(count, 'host')} (configured: {wanted})."
    if safe < capacity:
        text += f" {quorum_loss(pool, masters, ComputeQuorumLoss(n=safe + 1))['warning']}"
    elif capacity < wanted:
        text += " The hosts lack the capacity to restart all protected VMs after more failures."
    elif _has_predicted_loss(pool):
        text = (
            f"The hosts have the capacity for {_failures(count, 'host')} (configured: {wanted}), but"
            " the last failover forecast has found protected VMs that would stay down."
        )
        return count, "warning", text
    return count, "warning" if count < wanted else "good", text


def _has_predicted_loss(pool: Pool) -> bool:
    outcomes = (vm for case in pool.record.forecast.summary.risks for vm in case.vms)
    return any(vm.downtime_s is None and not vm.is_delayed for vm in outcomes)


def _quorum_statement(pool: Pool, quorum: Quorum) -> str:
    spare = len(quorum.voters) - len(quorum.down) - quorum.needed
    if not quorum.down and len(quorum.voters) < REDUNDANT_MASTERS:
        return "Three masters are required to tolerate the failure of one."
    if spare > 0:
        text = f"The pool tolerates {_failures(spare, 'master')}."
    else:
        text = "The pool becomes unavailable if another master fails."
    # The pool has no list of machines if they did not join with tokens.
    members = {machine["name"] for machine in pool.record.machines.values()} or {*quorum.down}
    if failed := [name for name in quorum.down if name in members]:
        text += f" Repair or replace the failed master on {', '.join(failed)}."
    if departed := [name for name in quorum.down if name not in members]:
        text += f" Join another machine to replace {', '.join(departed)}, which left the pool."
    return text


def _failures(count: int, kind: str) -> str:
    return f"{count} {kind} failure{'' if count == 1 else 's'}"


def _is_known(masters: Masters) -> bool:
    return bool(masters) and all(x["log_store_state"] != "unknown" for x in masters.values())


def _quorum_of(pool: Pool, masters: Masters) -> Quorum:
    voters = sorted(name for name, master in masters.items() if master["log_store_state"] != "none")
    reachable = sorted(name for name, master in masters.items() if master["state"] != UNREACHABLE)
    if not voters:
        # NATS does not name the masters: assume that each has a server. Of the unreachable masters,
        # count only as many as a pool normally has, because the others may have been removed long
        # ago.
        unreachable = sorted(masters.keys() - reachable)
        voters = [*reachable, *unreachable][: max(len(reachable), REDUNDANT_MASTERS)]
    needed = len(voters) // 2 + 1
    down = [name for name in voters if masters[name]["error"] or name not in reachable]
    hosts = {x: _host_of_master(pool, x, masters[x]["address"]) for x in voters if x not in down}
    on_hosts = {name: host for name, host in hosts.items() if host is not None}
    return Quorum(voters=voters, needed=needed, down=down, on_hosts=on_hosts)


def _host_of_master(pool: Pool, name: str, address: str) -> HostRef | None:
    """Return the host on the master's machine, or None if that machine runs no guests.

    A machine that joined with a token has its master's name. Others are recognized by their
    address.
    """
    names = {uuid: machine["name"] for uuid, machine in pool.record.machines.items()}
    for host in pool.hosts.values():
        if (
            names[host.uuid] == name
            if host.uuid in names
            else host.address == host_part_of(address)
        ):
            return host.ref
    return None


def _describe_loss(fatal: int, total: int, failures: int) -> str:
    """Return a sentence stating that `fatal` of `total` failure combinations lose the quorum.

    `failures` is the number of failed hosts in each combination.
    """
    consequence = "the quorum of masters, and then no VM is restarted."
    if not failures:
        return f"This failure loses {consequence}"
    share = f"{fatal} of the {total}"
    if total > COMBINATIONS_SHOWN_MAX:
        share = f"About {100 * fatal / total:.2g} % of the".replace("1e+02", "100")
    kind = "failures of one host" if failures == 1 else f"failures of {failures} hosts"
    return f"{share} possible {kind} {'loses' if fatal == 1 else 'lose'} {consequence}"


def _advice(quorum: Quorum) -> str:
    voters = ", ".join(quorum.voters)
    if len(quorum.voters) == 1:
        facts = f"The pool depends on the master on {voters}."
    else:
        facts = f"The pool needs {quorum.needed} of the masters on {voters}."
    if quorum.down:
        return f"{facts} Repair or replace the failed master on {', '.join(quorum.down)}."
    if len(quorum.voters) < REDUNDANT_MASTERS:
        join = "a small one can join with `vmpool pool join --no-guests`"
        return f"{facts} Add machines until there are three masters; {join}."
    return f"{facts} Keep these machines on separate power supplies and switches, so that they do not fail together."
