"""The real probes find a host's broken dependencies, also after a restart of its agent."""

import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import pytest

from deploy.lab.network import GUESTS_BRIDGE
from deploy.lab.preflight import lab_unavailable_reason
from tests.support.lab.guests import LabPool
from tests.support.pool import until

pytestmark = [
    pytest.mark.lab,
    pytest.mark.libvirt,
    pytest.mark.nats,
    pytest.mark.nightly,
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
]
ALERTS: Final = {"HOST_DEGRADED", "SR_INACCESSIBLE", "NETWORK_DEGRADED"}
DETECTION_S_MAX: Final = 60.0


@contextmanager
def broken_first_host(stage: LabPool) -> Iterator[None]:
    """Stop libvirtd, take the guests' bridge down, and make the unused SR read-only."""
    host, disks = stage.lab.hosts[0], str(stage.disks)

    def run(*argv: str) -> None:
        subprocess.run(stage.lab.argv_in(host, argv), check=True)

    run("mount", "--bind", "-o", "ro", disks, disks)
    run("ip", "link", "set", GUESTS_BRIDGE, "down")
    stage.lab.signal_libvirtd(host, signal.SIGSTOP)
    try:
        yield
    finally:
        stage.lab.signal_libvirtd(host, signal.SIGCONT)
        run("ip", "link", "set", GUESTS_BRIDGE, "up")
        run("umount", "--lazy", disks)


def test_broken_dependencies_are_reported_until_they_work_again(stage: LabPool) -> None:
    api, name = stage.api, stage.lab.hosts[0].name
    guest = stage.guest("survivor")
    api.VM.start_on(guest.vm, stage.hosts[name], False, False)
    guest.wait_for_output("tick 1 ")

    def alerts() -> set[str]:
        return {x["name"] for x in api.message.get_all_records().values()}

    def count(event: str) -> int:
        return len(api.event.get_log({"type": event}))

    with broken_first_host(stage):
        until(lambda: alerts() >= ALERTS, what="alerts name the causes", timeout_s=DETECTION_S_MAX)
        found = api.host.get_conditions(stage.hosts[name]).values()
        texts = " ".join(x["text"] for x in found)
        for cause in ("libvirtd", "Read-only file system", f"{GUESTS_BRIDGE} is down"):
            assert cause in texts
        stage.pool.kill(name)
        # Longer than a new agent needs to clear a condition.
        guest.wait_for_output(f"tick {guest.ticks()[-1] + 5 * 40} ")
        assert count("HostConditionEnded") == 0
        assert [x for x in stage.hosts if api.host.get_conditions(stage.hosts[x])] == [name]

    until(lambda: count("HostConditionEnded") == len(ALERTS), what="all ends", timeout_s=90.0)
    assert not api.host.get_conditions(stage.hosts[name])
    assert guest.ticks() == sorted(guest.ticks()), "the guest was restarted"
    api.VM.hard_shutdown(guest.vm)
