"""Signs a checkpoint of a log that has a Merkle tree."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from pool_master.shell.log.integrity.checkpoint_loop import CheckpointDestinations, CheckpointLoop
from pool_master.shell.log.integrity.checkpoints import Checkpoint
from pool_master.shell.log.replica import LogReplica
from shared.messaging.bus import BusUnavailable
from shared.messaging.topics import Topics
from tests.support.signed_logs import KEY


async def checkpoint_of(replica: LogReplica, directory: Path) -> Checkpoint:
    async def request(*_: object, **__: object) -> bytes:
        raise BusUnavailable("there is no other master")

    loop = CheckpointLoop(
        "master1",
        KEY,
        replica,
        bus=cast("Any", SimpleNamespace(request=request)),
        topics=Topics("pool"),
        destinations=CheckpointDestinations(directory=directory),
    )
    await loop.create_checkpoint()
    return loop.stored_checkpoints().checkpoints[-1]
