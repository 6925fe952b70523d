"""Renews the host's lease while its agent is away: one that is killed and restarts slowly costs no guest (I13).

One job: ask the leader as the agent did, and say until when the guests may live. The watchdog gives this process
what the agent has left once that is gone. Where guests depend on it, it starts beforehand: that may take seconds.

Rules: it starts no guests, and promises other hosts nothing. It ends with its watchdog, so when the next agent is there.
"""

import shared.process.lean_imports  # noqa: F401 - before all that logs

# isort: split
import argparse
import asyncio
import os
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final, cast

from host_agent.config import load_config
from host_agent.core.control.left_lease import LeftLease, renewed
from shared.messaging.bus import Bus, BusUnavailable
from shared.messaging.login import login_of
from shared.messaging.nats_bus import connecting
from shared.messaging.topics import Topics
from shared.process.event_loop import loop_time
from shared.process.logs import log_as_json
from shared.protocol.codec import DecodeError, decode, encode
from shared.protocol.messages import LeaseReply, LeaseRequest

# A host that nobody can manage for longer has its guests ended, and they start elsewhere.
AWAY_S_MAX: Final = 60.0
PAUSE_S: Final = 0.5
ANSWER_S_MAX: Final = 1.0
LEASE_REPLY: Final = cast("type[LeaseReply]", LeaseReply)


async def keep_lease(
    bus: Bus, topic: str, left: LeftLease, keep_until: Callable[[float], None]
) -> None:
    """Renew the lease for `AWAY_S_MAX` at most; `keep_until` gets the watchdog's new deadlines."""
    guard, ends_at = left.guard(), loop_time() + AWAY_S_MAX
    while (sent_at := loop_time()) < ends_at:
        reply = await _answer(bus, topic, left.request)
        after = renewed(guard, reply, sent_at=sent_at)
        if after is None:
            return
        if after.watchdog_at > guard.watchdog_at:
            keep_until(after.watchdog_at)
        guard = after
        await asyncio.sleep(PAUSE_S)


async def _answer(bus: Bus, topic: str, request: LeaseRequest) -> LeaseReply | None:
    try:
        data = await bus.request(topic, encode(request), timeout_s=ANSWER_S_MAX)
        return decode(data, LEASE_REPLY)
    except (BusUnavailable, DecodeError):
        return None


async def _run(config_file: Path | None, left: LeftLease) -> None:
    config, host = load_config(config_file), left.request.host
    async with connecting(
        config.nats_urls, name=f"host-{host}-lease-proxy", credentials=login_of(config)
    ) as bus:
        await keep_lease(bus, Topics(config.pool).lease(host), left, _tell)


def _tell(deadline: float) -> None:
    sys.stdout.write(f"{deadline}\n")
    sys.stdout.flush()


def _end_with_watchdog() -> None:
    sys.stdin.read()
    os._exit(0)


def main() -> None:
    """Wait for the agent's end, which is a line with what it has left, in hexadecimal digits."""
    parser = argparse.ArgumentParser(description="Renews a host's lease while its agent is away.")
    parser.add_argument("--config", type=Path, help="the agent's TOML file")
    arguments = parser.parse_args()
    log_as_json()  # To the standard error: the output is for deadlines.
    if line := sys.stdin.readline():
        threading.Thread(target=_end_with_watchdog, daemon=True).start()
        asyncio.run(_run(arguments.config, decode(bytes.fromhex(line), LeftLease)))


if __name__ == "__main__":
    main()
