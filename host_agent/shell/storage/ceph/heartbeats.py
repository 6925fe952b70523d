"""The storage heartbeat in a Ceph pool: one RADOS object, with a key for each host.

librados can hang, and a login takes too long for each exchange. A sandboxed process therefore keeps
the connection, and is replaced after any failure.
"""

import json
import math
import socket
import threading
import time
import weakref
from contextlib import ExitStack
from io import BufferedIOBase
from pathlib import Path
from typing import Final

from host_agent.shell.lease.storage_heartbeat import BlockingHeartbeatStore
from host_agent.shell.storage.ceph import rados_script
from host_agent.shell.storage.ceph.commands import CONNECT_TIMEOUT_S, Rbd
from shared.protocol.storage import StorageConfig

RESPONSE_TIMEOUT_S: Final = CONNECT_TIMEOUT_S + rados_script.HEARTBEAT_TIMEOUT_S
RESTART_INTERVAL_S: Final = 2.0


class CephHeartbeatStore(BlockingHeartbeatStore):
    """Stores the heartbeats in the Ceph SR `storage`, once `use` has provided its key.

    Attributes:
        needs_key: whether the key is unknown, or may have changed.
    """

    def __init__(self, storage: StorageConfig, host: str) -> None:
        super().__init__(Path(storage.sr_uuid), host)
        self.storage, self.needs_key = storage, True
        self._tool: Rbd | None = None
        self._stream: BufferedIOBase | None = None
        self._process, self._lock = ExitStack(), threading.Lock()
        self._started_at = -math.inf
        weakref.finalize(self, self._process.close)

    def use(self, tool: Rbd) -> None:
        """Log in with the key of `tool` from now on."""
        self._tool, self.needs_key = tool, False

    def _exchange(self, mine: bytes, others: tuple[str, ...]) -> dict[str, bytes]:
        return self._ask(mine, others)

    def _read(self, others: tuple[str, ...]) -> dict[str, bytes]:
        return self._ask(b"", others)

    def _ask(self, mine: bytes, others: tuple[str, ...]) -> dict[str, bytes]:
        with self._lock:
            stream = self._stream or self._start()
            try:
                stream.write(f"{json.dumps([mine.hex(), others])}\n".encode())
                stream.flush()
                found = json.loads(stream.readline())
            except (OSError, ValueError) as error:
                self._stream, self.needs_key = None, True
                self._process.close()
                raise OSError(f"{self.storage.location} does not respond") from error
        return {host: bytes.fromhex(record) for host, record in found.items()}

    def _start(self) -> BufferedIOBase:
        if self._tool is None or time.monotonic() < self._started_at + RESTART_INTERVAL_S:
            raise OSError(f"{self.storage.location} is not connected")
        self._started_at = time.monotonic()
        request = {"pool": self._tool.pool, "arguments": [self._host]}
        ours, theirs = socket.socketpair()
        with ours, theirs:  # The stream keeps its end open.
            script = Path(rados_script.__file__)
            process = self._tool.start_script(script, "heartbeats", request, theirs.fileno())
            ours.settimeout(RESPONSE_TIMEOUT_S)
            self._stream = stream = ours.makefile("rwb")
        self._process.callback(stream.close)
        self._process.callback(process.wait)
        self._process.callback(process.kill)
        return stream
