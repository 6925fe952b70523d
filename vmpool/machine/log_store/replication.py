"""Expands the event log from one replica to three, online, once there are three masters.

A new pool has a single replica of each stream and a vote-only arbiter. After a master has been
replaced, its nats-server is likewise still a voter. `replicate` removes such surplus servers from
JetStream's Raft meta group, and then raises each stream's replica count to three. With two masters
and the arbiter, it only removes the servers of former masters.

Safety:
- No server is removed unless the current voters that remain are a quorum.
- No server is removed while it has the only replica of a stream.
"""

import asyncio
from collections.abc import Collection
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from typing import Any, Final

import msgspec
import structlog

from shared.messaging.bus import BusUnavailable
from shared.messaging.jetstream import JetStream
from shared.messaging.link import StreamRefused
from shared.messaging.nats_bus import Credentials, NatsBus, connect
from shared.tls.contexts import TlsSettings
from vmpool.machine.config.machine_files import CA_FILE, MASTER_SEED
from vmpool.machine.config.nats_config import CLIENT_PORT, SERVER
from vmpool.machine.config.plan import MASTERS, Machine, Plan

RESPONSE_TIMEOUT_S: Final = 5.0
# Allows for an election, because the voter to be removed may have been the leader.
REMOVAL_TIMEOUT_S: Final = 30.0
RETRY_DELAY_S: Final = 0.5
# JetStream's error code for a server whose removal is in progress or complete.
NO_MEMBER: Final = 10044

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Voter:
    """A nats-server in JetStream's Raft meta group. `is_current` means that it is up to date."""

    name: str
    peer_id: str
    is_current: bool
    is_leader: bool = False


def replaced_masters(plan: Plan) -> set[str]:
    """Return the names of the removed masters of a pool that has two masters and an arbiter.

    With one master, such a server does not raise the quorum, and its machine may join again. NATS
    does not accept a removed voter's name for some minutes.
    """
    masters = {each.name for each in plan.master_machines}
    if not plan.arbiter or len(masters) != MASTERS - 1:
        return set()
    return {each.name for each in plan.machines if plan.is_master(each)} - masters


def surplus_voters(
    voters: Collection[Voter], masters: Collection[str], replaced: Collection[str]
) -> list[Voter] | None:
    """Return the voters to remove, or None if that is not safe yet.

    With three masters, these are all other voters, once all masters are current voters. With fewer,
    they are the `replaced` ones, once a majority of the others is current.
    """
    if len(masters) < MASTERS:
        staying = [each for each in voters if each.name not in replaced]
        has_quorum = 2 * sum(each.is_current for each in staying) > len(staying)
        return [each for each in voters if each not in staying] if has_quorum else None
    if not {*masters} <= {each.name for each in voters if each.is_current}:
        return None
    return [each for each in voters if each.name not in masters]


async def remove_replaced_voters(plan: Plan, machine: Machine) -> None:
    """Remove the `replaced_masters` from the voters, before their replacement can become one.

    With both as voters, the loss of the replacement would end the quorum. A failure is only logged,
    and `replicate` then removes them later.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(REMOVAL_TIMEOUT_S):
            while True:
                with suppress(BusUnavailable):
                    if await replicate(plan, machine):
                        return
                await asyncio.sleep(RETRY_DELAY_S)
    log.warning("nats.replaced_voter_remains", servers=sorted(replaced_masters(plan)))


async def replicate(plan: Plan, machine: Machine) -> bool:
    """Expand the NATS streams to three replicas, and return whether all replicas are current.

    Raft voters that are not masters, such as the arbiter, are removed first. Nothing is changed
    until `surplus_voters` permits it and streams exist. If a voter to be removed has the only
    replica of a stream, an error is logged and the result is False.

    With fewer than three masters, only the `replaced_masters` are removed, and the result is True
    once they are gone.

    The function does not wait, so call it until it returns True. `machine` is the master to whose
    nats-server it connects.

    Raises:
        BusUnavailable: NATS does not respond in time.
    """
    url = f"tls://{machine.address}:{CLIENT_PORT}"
    tls = TlsSettings(authority=f"/{CA_FILE}").client_context()
    system = Credentials(user=SERVER, password=plan.nats_passwords[SERVER], tls=tls)
    master = Credentials(nkey_seed_file=f"/{MASTER_SEED}", tls=tls)
    async with AsyncExitStack() as stack:
        buses = []
        for credentials in (system, master):
            bus = await connect(
                [url], name="vmpool-machine", credentials=credentials, timeout_s=RESPONSE_TIMEOUT_S
            )
            stack.push_async_callback(bus.close)
            buses.append(bus)
        masters = [each.name for each in plan.master_machines]
        leaving = surplus_voters(await _fetch_voters(buses[0]), masters, replaced_masters(plan))
        if leaving is None:
            return False
        if not (streams := await _fetch_streams(JetStream(buses[1]))):
            return False
        for voter in leaving:
            if only := [
                each["config"]["name"] for each in streams if _has_only_replica_on(each, voter)
            ]:
                log.error("nats.server_has_only_replica", server=voter.name, streams=only)
                return False
            if not await remove_voter(JetStream(buses[0]), voter):
                return False
        return len(masters) < MASTERS or await _raise_replica_counts(JetStream(buses[1]), streams)


async def _fetch_voters(system: NatsBus) -> list[Voter]:
    request = msgspec.json.encode({"leader_only": True})
    response = await system.request(
        "$SYS.REQ.SERVER.PING.JSZ", request, timeout_s=RESPONSE_TIMEOUT_S
    )
    meta_group = msgspec.json.decode(response)["data"]["meta_cluster"]
    return [Voter(meta_group["leader"], meta_group["peer"], is_current=True, is_leader=True)] + [
        Voter(each["name"], each["peer"], is_current=each["current"])
        for each in meta_group.get("replicas", [])
    ]


async def _fetch_streams(streams: JetStream) -> list[dict[str, Any]]:
    # The list is null without streams: before the first master starts, or after the event log was
    # lost.
    names = (await streams.api("STREAM.NAMES", {}, timeout_s=RESPONSE_TIMEOUT_S))["streams"] or []
    return [await streams.info(name, timeout_s=RESPONSE_TIMEOUT_S) for name in names]


def _has_only_replica_on(stream: dict[str, Any], voter: Voter) -> bool:
    replicas: int = stream["config"]["num_replicas"]
    leader: str = stream["cluster"].get("leader", "")
    return replicas == 1 and leader == voter.name


async def remove_voter(system: JetStream, voter: Voter) -> bool:
    """Remove a server from the Raft meta group, and return whether NATS has confirmed that.

    The group's leader can step down without a response to its own removal, which is not an error.

    Raises:
        BusUnavailable: NATS has refused, or has not responded to the removal of a follower.
    """
    body = {"peer": voter.name, "peer_id": voter.peer_id}
    try:
        await system.api("SERVER.REMOVE", body, timeout_s=RESPONSE_TIMEOUT_S)
    except StreamRefused as refusal:
        if refusal.code != NO_MEMBER:
            raise
    except BusUnavailable as error:
        if not voter.is_leader:
            raise
        log.info("nats.removal_unconfirmed", server=voter.name, why=str(error))
        return False
    log.info("nats.server_removed", server=voter.name)
    return True


async def _raise_replica_counts(streams: JetStream, found: list[dict[str, Any]]) -> bool:
    """Set three replicas for streams with fewer, and return whether all have three current ones.

    `found` has JetStream's info about each stream. The result is False if a stream was just
    changed.
    """
    is_done = True
    for stream in found:
        config, replicas = stream["config"], stream["cluster"].get("replicas") or []
        if config["num_replicas"] < MASTERS:
            wanted = {**config, "num_replicas": MASTERS}
            await streams.api(
                f"STREAM.UPDATE.{config['name']}", wanted, timeout_s=RESPONSE_TIMEOUT_S
            )
            log.info("nats.stream_replicated", stream=config["name"], copies=MASTERS)
            is_done = False
        is_done = is_done and len([each for each in replicas if each["current"]]) == MASTERS - 1
    return is_done
