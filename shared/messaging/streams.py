"""Creates the streams of one pool, and checks the settings of existing ones.

- log: nobody can delete from it; only what the masters have archived is removed (discard.py). A record is on disk before it
  is acknowledged.
- events: the newest ones, on disk in a cluster: copies in memory find no quorum any more once two servers were restarted.
  They get there in batches, each written at once.
  A single server writes them later: if it is killed, it loses some, and they are published again (measured: in half of the
  kills under load, up to 40 messages, whose sequences were used again).
"""

import asyncio
from dataclasses import dataclass, field
from typing import Any, Final

from shared.messaging.bus import BusUnavailable
from shared.messaging.discard import end_discarding, is_discarding
from shared.messaging.jetstream import JetStream
from shared.messaging.link import StreamRefused
from shared.messaging.topics import Topics

NANOSECONDS: Final = 1_000_000_000

DUPLICATES_SEEN_S: Final = 120
EVENT_BYTES_MAX: Final = 64 * 1024 * 1024
EVENT_AGE_S_MAX: Final = 7 * 24 * 3600

ASK_S_MAX: Final = 3.0
STREAM_NOT_FOUND: Final = 10059


class WrongStream(Exception):
    """An existing stream has a setting that would break a guarantee; an operator must correct it."""


@dataclass(frozen=True, slots=True)
class _Wanted:
    """The settings of one stream: `must` is checked if the stream exists, `bounds` may be changed by an operator.

    `is_durable`: acknowledged messages survive a killed server and a power failure.
    """

    name: str
    must: dict[str, Any]
    bounds: dict[str, Any] = field(default_factory=dict)
    is_durable: bool = False


async def ensure(streams: JetStream, topics: Topics, *, replicas: int, timeout_s: float) -> bool:
    """Create the pool's streams and the leadership bucket if they are missing, and check their settings.

    Return whether the stream of events takes atomic batches.

    Raises:
        WrongStream: an existing stream has an unsafe setting.
        BusUnavailable: no answer in time.
    """
    deadline = asyncio.get_running_loop().time() + timeout_s
    is_cluster = has_batches = False
    for wanted in _wanted_streams(topics, replicas):
        if is_cluster and wanted.name == topics.event_stream:
            # Replicated streams do not have it, and it cannot be taken back. There each message alone would wait for the
            # disk, and the log's next record with it.
            del wanted.bounds["persist_mode"]
            wanted.bounds["allow_atomic"] = True
        reply = await _made_by(deadline, streams, wanted)
        config = reply["config"]
        if is_discarding(config):
            config = await end_discarding(streams, config)
        _check(wanted, config)
        is_cluster = is_cluster or "cluster" in reply
        has_batches = has_batches or bool(config.get("allow_atomic"))
    return has_batches


async def begin_log_after(
    streams: JetStream, topics: Topics, position: int, *, replicas: int
) -> None:
    """Create the log's stream anew, so that its first record gets the next position; it must be empty.

    Raises:
        WrongStream: it is not empty.
        BusUnavailable: no answer in time.
    """
    name = topics.log_stream
    info = await streams.info(name, timeout_s=ASK_S_MAX)
    if info["state"]["last_seq"]:
        raise WrongStream(f"stream {name} has {info['state']['messages']} records")
    await streams.api(f"STREAM.DELETE.{name}", {}, timeout_s=ASK_S_MAX)
    wanted = _wanted_streams(topics, replicas)[0]
    config = {"name": name, **wanted.must, "first_seq": position + 1}
    await streams.api(f"STREAM.CREATE.{name}", config, timeout_s=ASK_S_MAX)


async def _made_by(deadline: float, streams: JetStream, wanted: _Wanted) -> dict[str, Any]:
    """Create a stream, with retries: servers may drop requests while they elect a leader, and repeating one is harmless."""
    while True:
        left_s = deadline - asyncio.get_running_loop().time()
        try:
            return await _made(streams, wanted, timeout_s=max(0.05, min(ASK_S_MAX, left_s)))
        except BusUnavailable:
            if left_s <= ASK_S_MAX:
                raise


async def _made(streams: JetStream, wanted: _Wanted, *, timeout_s: float) -> dict[str, Any]:
    try:
        return await streams.info(wanted.name, timeout_s=timeout_s)
    except StreamRefused as refusal:
        if refusal.code != STREAM_NOT_FOUND:
            raise
    config = {"name": wanted.name, **wanted.must, **wanted.bounds}
    return await streams.api(f"STREAM.CREATE.{wanted.name}", config, timeout_s=timeout_s)


def _check(wanted: _Wanted, config: dict[str, Any]) -> None:
    for setting, value in wanted.must.items():
        # The server omits settings that are zero, false or empty.
        found = config.get(setting) or type(value)()
        if found != value and not (setting == "num_replicas" and found > value):
            raise WrongStream(f"stream {wanted.name} has {setting} {found!r}, and needs {value!r}")
    if wanted.is_durable and config.get("persist_mode") == "async":
        raise WrongStream(f"stream {wanted.name} acknowledges before it writes (persist_mode)")


def _wanted_streams(topics: Topics, replicas: int) -> list[_Wanted]:
    common = {"retention": "limits", "num_replicas": replicas, "sealed": False}
    durable = {"storage": "file", **common}
    forever = {"max_msgs": -1, "max_bytes": -1, "max_age": 0, "max_msgs_per_subject": -1}
    return [
        _Wanted(
            topics.log_stream,
            {"subjects": [topics.log], **durable, **forever}
            | {"deny_delete": True, "deny_purge": True, "allow_direct": True},
            is_durable=True,
        ),
        _Wanted(
            topics.event_stream,
            {"subjects": [topics.every_event], **common},
            # Needs nats-server 2.12; older versions ignore persist_mode, and write before they acknowledge.
            {"storage": "file", "persist_mode": "async", "max_bytes": EVENT_BYTES_MAX}
            | {"max_age": EVENT_AGE_S_MAX * NANOSECONDS}
            | {"duplicate_window": DUPLICATES_SEEN_S * NANOSECONDS}
            | {"discard": "old", "allow_direct": True},
        ),
        _Wanted(
            f"KV_{topics.leader_bucket}",
            {"subjects": [f"$KV.{topics.leader_bucket}.>"], **durable}
            | {"max_age": 0, "deny_delete": True, "allow_rollup_hdrs": True},
            {"max_msgs_per_subject": 1, "discard": "new", "allow_direct": True},
            is_durable=True,
        ),
    ]
