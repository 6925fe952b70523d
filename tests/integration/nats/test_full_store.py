"""A real nats-server that has failed to write on a full disk is recognized."""

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from shared.messaging.bus import BusUnavailable
from shared.messaging.nats_bus import Credentials
from tests.support.http import LOOPBACK
from tests.support.nats import connect_with_long_timeouts, running_nats
from vmpool.machine.log_store.full_disk import query_failed_write
from vmpool.machine.log_store.server_version import read_greeting

pytestmark = pytest.mark.nats
ACCOUNTS = """accounts {
  masters { jetstream: enabled, users: [{ user: master, password: m }] }
  $SYS { users: [{ user: server, password: s }] }
}
"""


@pytest.fixture
def small(tmp_path: Path) -> Iterator[Path]:
    mount = ("mount", "-t", "tmpfs", "-o", "size=16m", "vmpool-test", str(tmp_path))
    if subprocess.run(mount, check=False, capture_output=True).returncode != 0:
        pytest.skip("mounting a tmpfs is not permitted on this machine")
    yield tmp_path
    subprocess.run(("umount", "--lazy", str(tmp_path)), check=True)


def fill(path: Path) -> None:
    with contextlib.suppress(OSError), path.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(4096))


async def test_a_stream_that_stays_broken_after_a_full_disk_is_recognized(small: Path) -> None:
    async with running_nats(small, ACCOUNTS) as server, contextlib.AsyncExitStack() as stack:
        url, system = f"nats://{LOOPBACK}:{server.port}", Credentials(user="server", password="s")
        master = Credentials(user="master", password="m")
        bus = await connect_with_long_timeouts([url], "test", master)
        stack.push_async_callback(bus.close)
        stream = b'{"name":"log","subjects":["log"],"storage":"file"}'
        await bus.request("$JS.API.STREAM.CREATE.log", stream, timeout_s=60)
        server_id = (read_greeting(LOOPBACK, server.port) or {})["server_id"]
        assert not await query_failed_write(url, system, server_id)

        fill(small / "filler")
        with pytest.raises(BusUnavailable):  # The message is not acknowledged (I2).
            await bus.request("log", bytes(9000), timeout_s=0.5)
        while not await query_failed_write(url, system, server_id):
            pass
        (small / "filler").unlink()

        assert await query_failed_write(url, system, server_id), (
            "it has recovered without a restart"
        )
