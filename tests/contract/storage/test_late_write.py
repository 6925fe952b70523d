"""A write that a disconnected host has queued cannot overwrite the data of its successor.

This is the short form of tests/e2e/lab/test_san_faults.py. It has real kernels, LIO, multipath and
the agent's code for reservation keys, but no pool and no guests.
"""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest

from deploy.lab.hosts import default_cache
from deploy.lab.preflight import lab_unavailable_reason
from tests.contract.storage.lun_hosts import DEVICE, KEY_1, KEY_2, LUN_SIZE, SR, Host
from tests.support.linux.image import LinuxUnavailable
from tests.support.linux.machine import package_layer
from tests.support.linux.network import STORAGE_NETWORKS
from tests.support.linux.san import PACKAGES, San, running_san

pytestmark = pytest.mark.lab

_WRITE: Final = f"dd of={DEVICE} bs=4k conv=sync,nocreat oflag=direct <<<"
# udev reads a device through the page cache after each change. If such a read is pending when the
# paths are cut, a write waits for it, and never enters the device's queue.
_PAUSE_UDEV: Final = """\
until udevadm settle && udevadm control --stop-exec-queue && [ ! -e /run/udev/queue ]; do
    udevadm control --start-exec-queue
done"""


@pytest.fixture
def san(tmp_path: Path) -> Iterator[San]:
    if reason := lab_unavailable_reason():
        pytest.skip(reason)
    try:
        package_layer(default_cache(), PACKAGES)
    except LinuxUnavailable as error:
        pytest.skip(str(error))
    with running_san(tmp_path, lun_sizes=(LUN_SIZE,)) as running:
        with ThreadPoolExecutor() as threads:
            list(threads.map(Host.start_agent, map(Host, running.hosts)))
        yield running


@contextmanager
def queued_write(host: Host, text: str) -> Iterator[None]:
    """Cut the host's paths during the block, with the write of a killed process in its queue."""
    host.machine.check(_PAUSE_UDEV)
    # While multipathd is stopped, the queue has no time limit.
    host.machine.check("kill -STOP $(pidof multipathd)")
    host.machine.set_connected(*STORAGE_NETWORKS, is_connected=False)
    writer = host.machine.check(
        f"{_WRITE}{text} &\n"
        # The device's `inflight` counter omits the write as soon as both paths have failed.
        "until grep -q submit_bio_wait /proc/$!/stack; do kill -0 $!; sleep 0.1; done\n"
        "disown; kill -9 $!; echo $!"
    ).strip()
    yield
    host.machine.set_connected(*STORAGE_NETWORKS, is_connected=True)
    host.machine.check(
        "udevadm control --start-exec-queue; kill -CONT $(pidof multipathd)\n"
        f"while grep -qs '^State:.D' /proc/{writer}/status; do sleep 0.2; done"
    )


def first_line(host: Host) -> str:
    return host.machine.check(f"dd if={DEVICE} bs=4k count=1 iflag=direct status=none").split()[0]


async def test_a_queued_write_arrives_unless_its_key_has_been_preempted(san: San) -> None:
    failed, successor = map(Host, san.hosts)
    await asyncio.gather(failed.join(KEY_1), successor.join(KEY_2))

    with queued_write(failed, "stale"):
        successor.machine.check(f"{_WRITE}current")
    assert first_line(successor) == "stale"

    with queued_write(failed, "stale"):
        await successor.luns.preempt(SR, KEY_2, KEY_1)
        successor.machine.check(f"{_WRITE}current")
    assert first_line(successor) == "current"
    assert "reservation conflict" in failed.machine.check("dmesg")
