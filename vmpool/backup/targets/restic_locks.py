"""Decides whether a lock in a restic repository may be removed.

`restic unlock` removes a lock that is 30 minutes old, and a lock with this machine's host name
whose PID does not exist here. Host names are not unique, so that can be the lock of a running
backup or prune elsewhere. A prune without the protection of that lock can destroy data.

restic therefore runs under a host name that is unique to this boot and PID namespace, and vmpool
runs `restic unlock` only if every lock is stale by the stricter rule of `is_stale_lock`.

Safety:
- A lock with the unique name was created in this PID namespace, so its PID proves whether its
  holder is gone. Every other lock must expire.
- `restic unlock` has the unique name too, so it spares a lock that a machine with the same host
  name has created since the check. Without root, the name cannot be set, and only the check applies.

See docs/design/backups.md#s3.
"""

import os
import socket
import uuid
from datetime import datetime, timedelta
from functools import cache
from pathlib import Path
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

# restic renews a lock every 5 minutes. S3 rejects clients whose clock is wrong by more than 15
# minutes, so the clocks of two clients differ by at most 30 minutes.
LOCK_LIFETIME: Final = timedelta(minutes=35)
# Linux limits a host name to 64 bytes.
_PREFIX_BYTES_MAX: Final = 31


class _Lock(Struct, frozen=True):
    time: Annotated[datetime, Meta(tz=True)]
    hostname: str = ""
    pid: int = 0


def is_stale_lock(content: str, now: datetime) -> bool:
    """Return whether a lock has expired, or its holder has provably exited.

    `content` is the output of `restic cat lock`. A lock in an unknown format is not stale.
    """
    try:
        lock = msgspec.json.decode(content, type=_Lock)
    except msgspec.DecodeError:
        return False
    is_local = lock.hostname == unique_hostname()
    return now - lock.time > LOCK_LIFETIME or (is_local and not Path(f"/proc/{lock.pid}").exists())


@cache
def unique_hostname() -> str:
    """Return this machine's host name, with a suffix for its boot and for this PID namespace."""
    boot = uuid.UUID(Path("/proc/sys/kernel/random/boot_id").read_text().strip())
    prefix = socket.gethostname().encode("ascii", "ignore")[:_PREFIX_BYTES_MAX].decode()
    return f"{prefix}-{uuid.uuid5(boot, os.readlink('/proc/self/ns/pid')).hex}"
