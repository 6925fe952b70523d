"""A protected guest fails over from a live host that has lost all paths to its SAN.

The hosts are User Mode Linux machines with real iSCSI, multipath, LVM, libvirt and QEMU. Each guest
verifies its disk every second.

See docs/design/leases-and-fencing.md#a-live-host-loses-its-storage.
"""

from collections.abc import Iterator
from typing import Final

import pytest

from deploy.lab.preflight import lab_unavailable_reason
from shared.settings.definitions import STORAGE_LOSS_DELAY
from tests.support.linux.machine import LinuxMachine
from tests.support.linux.network import STORAGE_NETWORKS
from tests.support.linux.san_pool import SanPool, running_san_pool, wait_until

pytestmark = [
    pytest.mark.lab,
    pytest.mark.nats,
    pytest.mark.nightly,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
]
# Requests then wait for a path without a limit, so that a killed QEMU cannot exit.
QUEUE_FOREVER: Final = """\
sed -i 's/no_path_retry .*/no_path_retry queue/' /etc/multipath/conf.d/vmpool-*.conf
multipathd reconfigure
"""


@pytest.fixture
def pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SanPool]:
    with running_san_pool(tmp_path_factory.mktemp("san")) as running:
        yield running


def is_mapped(host: LinuxMachine, volume: str) -> bool:
    return volume.replace("-", "--") in host.run("dmsetup ls").output


def was_released_before_claim(pool: SanPool, volume: str) -> bool:
    """Return whether the old host's release of the volume reached the leader before the new claim.

    The two hosts act concurrently, so either order is possible if no write is queued.
    """
    (stop,) = pool.call("event.get_log", {"type": "VmStoppedForStorageLoss"})
    for event in pool.call("event.get_log", {"after": stop["sequence"], "limit": "1000"}):
        if event["type"] == "SrKeyRevoked":
            return False
        if event["type"] == "VolumesDeactivated" and volume in event["detail"]:
            return True
    pytest.fail("the guest was restarted without a release of its disk or a revocation")


@pytest.mark.parametrize("writes", ["queued", "failed"])
def test_the_protected_guest_moves_and_the_other_one_resumes(pool: SanPool, writes: str) -> None:
    source, destination = pool.san.hosts
    sr = pool.create_sr()
    protected = pool.create_guest("protected", sr, ha_restart_priority="restart")
    other = pool.create_guest("other", sr)
    pool.call("pool.enable_ha", [sr], {})
    pool.call("pool.add_to_other_config", *pool.call("pool.get_all"), STORAGE_LOSS_DELAY.key, "60")
    for guest in (protected, other):
        pool.call("Async.VM.start_on", guest.vm, pool.host_ref(source), False, False)
    for guest in (protected, other):
        guest.wait_until_writing()
    if writes == "queued":
        source.check(QUEUE_FOREVER)

    source.set_connected(*STORAGE_NETWORKS, is_connected=False)
    wait_until(
        lambda: pool.call("VM.get_resident_on", protected.vm) == pool.host_ref(destination),
        "the protected guest runs on the other host",
    )
    protected.wait_until_writing()

    assert pool.is_live(source)
    assert pool.runs_process_of(source, protected) == (writes == "queued")
    volume = pool.call("VDI.get_location", protected.vdi)
    assert bool(pool.preemption_times()) == (not was_released_before_claim(pool, volume))
    if writes == "queued":
        assert is_mapped(source, volume)
        assert pool.preemption_times()
    else:
        wait_until(lambda: not is_mapped(source, volume), "the host unmaps the disk without a path")

    # The queued writes reach the SAN now.
    source.set_connected(*STORAGE_NETWORKS, is_connected=True)
    other.wait_until_writing()
    wait_until(lambda: not pool.runs_process_of(source, protected), "the killed process exits")
    protected.wait_until_writing()

    assert (protected.boot_count(), other.boot_count()) == (2, 1)
    assert [*protected.problems(), *other.problems()] == []
