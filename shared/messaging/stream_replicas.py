"""Queries JetStream for the replication state of a pool's streams."""

import asyncio
from contextlib import suppress
from typing import Final

import msgspec
from msgspec import Struct

from shared.messaging.bus import Bus, BusUnavailable

RECHECKS_MAX: Final = 6
RECHECK_DELAY_S: Final = 0.03
# For all rechecks together. Short, because a master that shuts down waits for the result.
RECHECKS_TIMEOUT_S: Final = 0.5


class _Replica(Struct):
    name: str
    current: bool = False
    offline: bool = False

    @property
    def is_complete(self) -> bool:
        """Whether the replica is up to date and online.

        An offline replica still counts as `current` for as long as nothing is written.
        """
        return self.current and not self.offline


class _Cluster(Struct):
    leader: str = ""
    replicas: list[_Replica] = []


class _Config(Struct):
    name: str = ""


class _State(Struct):
    last_seq: int = 0


class _Stream(Struct):
    config: _Config = msgspec.field(default_factory=_Config)
    state: _State = msgspec.field(default_factory=_State)
    cluster: _Cluster = msgspec.field(default_factory=_Cluster)


class _StreamList(Struct):
    """JetStream's list of an account's streams. No server responded for those in `missing`."""

    streams: list[_Stream]
    missing: list[str] = []


async def fetch_replica_status(bus: Bus, *, timeout_s: float) -> dict[str, bool]:
    """Return, by nats-server name, whether all of that server's stream replicas are up to date.

    NATS reports the slowest server as lagging during each write. A server therefore counts as up to
    date if any of a few queries says so. A recheck that fails or is slow leaves the result as it
    is. The result is empty for a standalone server.

    Raises:
        BusUnavailable: The first response did not arrive in time, or did not cover all streams.
    """
    return (await fetch_replicas_and_ends(bus, timeout_s=timeout_s))[0]


async def fetch_replicas_and_ends(
    bus: Bus, *, timeout_s: float
) -> tuple[dict[str, bool], dict[str, int]]:
    """Return the results of `fetch_replica_status` and `fetch_last_sequences` together."""
    streams = await _list_streams(bus, timeout_s=timeout_s)
    status = _replica_status(streams)
    with suppress(BusUnavailable, TimeoutError):
        async with asyncio.timeout(RECHECKS_TIMEOUT_S):
            for _ in range(RECHECKS_MAX):
                if all(status.values()):
                    break
                await asyncio.sleep(RECHECK_DELAY_S)
                latest = _replica_status(await _list_streams(bus, timeout_s=timeout_s))
                status = {name: x or status.get(name, False) for name, x in latest.items()}
    return status, _last_sequences(streams)


def _replica_status(streams: list[_Stream]) -> dict[str, bool]:
    is_current: dict[str, bool] = {}
    for stream in streams:
        cluster = stream.cluster
        leader = [_Replica(cluster.leader, current=True)] if cluster.leader else []
        for replica in [*leader, *cluster.replicas]:
            is_current[replica.name] = is_current.get(replica.name, True) and replica.is_complete
    return is_current


async def fetch_last_sequences(bus: Bus, *, timeout_s: float) -> dict[str, int]:
    """Return the last sequence number of each stream as its leader has it, by stream name.

    Raises:
        BusUnavailable: No response arrived in time, or it did not cover all streams.
    """
    return _last_sequences(await _list_streams(bus, timeout_s=timeout_s))


def _last_sequences(streams: list[_Stream]) -> dict[str, int]:
    return {stream.config.name: stream.state.last_seq for stream in streams}


async def _list_streams(bus: Bus, *, timeout_s: float) -> list[_Stream]:
    response = await bus.request("$JS.API.STREAM.LIST", b"{}", timeout_s=timeout_s)
    try:
        listed = msgspec.json.decode(response, type=_StreamList)
    except msgspec.MsgspecError as error:
        raise BusUnavailable(f"the streams cannot be listed: {error}") from error
    if listed.missing:
        raise BusUnavailable(f"no stream leader responds for {', '.join(listed.missing)}")
    return listed.streams
