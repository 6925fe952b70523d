"""Checks whether this machine may become the pool's only master, and finds what that would lose."""

import asyncio
import ssl
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from http import HTTPStatus
from pathlib import Path
from typing import Final

from pool_master.core.rules.sr_contents import contents_of, local_srs_of
from pool_master.shell.http.join_tokens import PORT
from pool_master.shell.log.follower import Follower, HistoryBroken
from pool_master.shell.log.replica import LogReplica, LogReplicaError
from pool_master.shell.log.restore import EmptyLog, RestoreRefused, check_replica_intact
from shared.messaging.jetstream import JetStream
from shared.protocol.codec import datetime_from_us
from shared.tls.trust import request_pool_certificate
from shared.xenapi.paths import AUTHORITY_PATH
from vmpool.client.errors import Unreachable
from vmpool.client.log_location import LogLocation, log_connection
from vmpool.machine.config.plan import DeployError, Machine, Plan
from vmpool.machine.joining.messages import API_PORT
from vmpool.machine.joining.probes import Probe, send_probes

RESPONSE_TIMEOUT_S: Final = 5.0
RESTORE_ADVICE: Final = "restore a pool backup instead, as in docs/how-to/runbook/restore.md"


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryPreview:
    """The end of the log replica, and the names of what it records on the other masters' hosts.

    Attributes:
        events: the number of events.
        ends_at: the time of the last event.
        vms: the VMs that were running there.
        srs: the local SRs that have disks.
    """

    events: int
    ends_at: datetime
    vms: list[str]
    srs: list[str]


def assert_majority_lost(plan: Plan, me: Machine, location: LogLocation) -> None:
    """Check that NATS has no quorum, no other master responds, and no host reaches a leader.

    Raises:
        DeployError: one of them does.
    """
    if asyncio.run(_has_quorum(location)):
        raise DeployError(
            "the pool has a quorum, and needs no recovery: remove a lost machine with `vmpool host "
            "remove NAME --dead REASON`, or run `vmpool doctor` if the pool does not respond"
        )
    if why := why_not_alone(plan, me):
        raise DeployError(why)


async def _has_quorum(location: LogLocation) -> bool:
    with suppress(Unreachable):
        async with log_connection(location, "vmpool pool recover") as bus:
            await JetStream(bus).api("STREAM.NAMES", {}, timeout_s=RESPONSE_TIMEOUT_S)
            return True
    return False


def why_not_alone(plan: Plan, me: Machine) -> str:
    """Return the evidence that another master is running, or "" if there is none.

    Only a server with a certificate of the pool counts, so a reinstalled machine does not.
    """
    others = [each for each in plan.members if each.uuid != me.uuid]
    masters = {
        Probe(x.address, port, AUTHORITY_PATH): x.name
        for x in others
        if plan.is_master(x)
        for port in (PORT, API_PORT)
    }
    # A host redirects this request to the leader, and fails it if there is none.
    hosts = {Probe(x.address, API_PORT, "/"): x.name for x in others if not plan.is_master(x)}
    context = ssl.create_default_context(cadata=plan.authority.certificate)
    responses = send_probes([*masters, *hosts], request_pool_certificate(context))
    if running := sorted({name for probe, name in masters.items() if probe in responses}):
        return (
            f"another master is running ({', '.join(running)}): start its vmpool-nats service to "
            "regain the quorum, or power it off"
        )
    for probe, name in hosts.items():
        if probe in responses and responses[probe][0] < HTTPStatus.BAD_REQUEST:
            return f"the host {name} still reaches a leader: repair this machine's network instead"
    return ""


async def preview_recovery(path: Path, lost: list[Machine]) -> RecoveryPreview:
    """Verify the log replica at `path` without changing it, and return what it records.

    Raises:
        DeployError: the replica is missing, empty or damaged.
    """
    try:
        replica = await LogReplica.open_read_only(path)
        try:
            await check_replica_intact(replica)
            await (follower := Follower(EmptyLog(), replica)).load_replica()
        finally:
            await replica.close()
    except (LogReplicaError, RestoreRefused, HistoryBroken) as error:
        raise DeployError(
            f"the log replica {path} is unusable ({error}): {RESTORE_ADVICE}"
        ) from error
    pool = follower.pool
    if not pool.pools:
        raise DeployError(f"the log replica {path} is empty: {RESTORE_ADVICE}")
    hosts = [host.ref for each in lost if (host := pool.host_of_uuid(each.uuid))]
    local = {sr: host for host in hosts for sr in local_srs_of(pool, host)}
    return RecoveryPreview(
        events=pool.sequence,
        ends_at=datetime_from_us(pool.time_us),
        vms=sorted(pool.vms[vm].config.name_label for x in hosts for vm in pool.residents_of(x)),
        srs=sorted(
            f"'{pool.srs[sr].name_label}' on {pool.hosts[host].name_label}"
            for sr, host in local.items()
            if not pool.srs[sr].shared and contents_of(pool, [sr])
        ),
    )
