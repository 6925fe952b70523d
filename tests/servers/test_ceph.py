"""An SR in Ceph, with the servers' own Ceph tools, under KVM and enforcing AppArmor."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec
import pytest

from deploy.lab.ceph import Ceph
from shared.xenapi.validation import Outcome, Report
from tests.support.lab.ceph import device_config
from tests.support.pool import until
from tests.support.servers.guests import POLL_INTERVAL_S, Guest, lab_guest
from tests.support.servers.images import ceph_archive
from tests.support.servers.pool import OPERATION_TIMEOUT_S, ServerPool
from tests.support.servers.server import SLOWDOWN

VALIDATION_TIMEOUT_S: Final = 2_400.0
# Ceph's default, as the servers' slow clocks measure it.
WATCH_TIMEOUT_S: Final = 30 * SLOWDOWN
GUEST_PROFILE: Final = "cat /proc/$(cat /run/libvirt/qemu/vmpool-{uuid}.pid)/attr/current"


@pytest.fixture
def ceph_pool(disposable_pool: ServerPool, tmp_path: Path) -> Iterator[ServerPool]:
    """The pool with the SR `ceph`, whose cluster runs on the test machine."""
    pool, archive = disposable_pool, ceph_archive(disposable_pool.release)
    for server in pool.servers:
        server.run("tar -x --warning=no-timestamp -C /", stdin=archive)
    ceph = Ceph.up(tmp_path, f"{pool.native.subnet}.254", watch_timeout_s=WATCH_TIMEOUT_S)
    try:
        host = pool.call("host.get_all")[0]
        config = device_config(ceph)
        sr = pool.call("SR.create", host, config, "0", "ceph", "", "rbd", "user", True, {})
        until(
            lambda: all(
                pool.call("PBD.get_currently_attached", x) for x in pool.call("SR.get_PBDs", sr)
            ),
            what="both servers have plugged the SR",
            timeout_s=OPERATION_TIMEOUT_S,
            interval_min_s=POLL_INTERVAL_S,
        )
        yield pool
    finally:
        ceph.down()


def test_the_sr_passes_its_validation_and_a_confined_guest_migrates_and_reverts(
    ceph_pool: ServerPool,
) -> None:
    output = ceph_pool.vmpool("validate", "--json", "--sr=ceph", timeout_s=VALIDATION_TIMEOUT_S)
    report = msgspec.json.decode(output, type=Report)
    assert {row.outcome for row in report.checks} == {Outcome.PASSED}, report

    ceph_pool.vmpool("vm", "create", "on-ceph", *lab_guest(ceph_pool), "--sr=ceph")
    guest = Guest(ceph_pool, "on-ceph")
    earliest = guest.start("s1")
    assert "(enforce)" in ceph_pool.servers[0].run(GUEST_PROFILE.format(uuid=guest.uuid))

    snapshot = guest.call("snapshot", "first", [])
    latest = guest.next_tick()
    guest.migrate("s2")
    guest.call("hard_shutdown")
    ceph_pool.call("VM.revert", snapshot)
    guest.start("s2")

    assert earliest - 1 <= guest.tick_found_on_disk() <= latest
