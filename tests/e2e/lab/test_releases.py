"""Each Debian release runs the demo, and guests migrate between the releases."""

from pathlib import Path

import pytest

from deploy.package.fresh import fresh_clone
from host_agent.shell.qemu.memory_images import update_cookie
from shared.protocol.messages import MigrateDomain
from shared.xenapi.errors import XenApiError
from tests.contract.hypervisors import config, on_lab_host, opened
from tests.support.lab.booted import HAS_SYSTEMD
from tests.support.lab.leftovers import remains
from tests.support.lab.mixed_releases import mixed_lab
from tests.support.lab.networks import own_network
from tests.support.lab.roots import ROOTS, chosen_release

pytestmark = [*ROOTS, HAS_SYSTEMD]
RELEASES = [
    pytest.param("trixie", id="Debian 13"),
    pytest.param("bookworm", id="Debian 12", marks=pytest.mark.nightly),
]


@pytest.mark.nightly
@pytest.mark.parametrize("release", RELEASES)
def test_a_release_runs_the_demonstration(release: str, tmp_path: Path) -> None:
    with fresh_clone(tmp_path / "fresh", release) as clone:
        network = own_network("fresh").name
        shown = clone.make("run", ONCE="1", LISTEN="127.0.0.1:0", POOL=network)
        assert "a restart of demo was scheduled" in shown
        assert "demo no longer needs a restart: it is Running" in shown
        assert remains(clone.directory / ".vmpool", network) == []


@pytest.mark.libvirt
# On Debian 13, only nightly tests have the root file system of the other release.
@pytest.mark.parametrize("release", [RELEASES[1 if chosen_release() == "trixie" else 0]])
async def test_a_multi_core_guest_migrates_and_resumes_on_another_qemu(
    release: str, tmp_path: Path
) -> None:
    guest = config(vcpus_max=4, vcpus_at_startup=2, machine_version="7.2")
    vm, image = guest.vm_uuid, tmp_path / "memory"
    with mixed_lab(tmp_path, release) as lab:
        first, second = (on_lab_host(host, "") for host in lab.hosts)
        async with opened(first), opened(second):
            assert await first.query_qemu() != await second.query_qemu()
            await first.start(guest, paused=False)
            trips = ((first, second, lab.hosts[1]), (second, first, lab.hosts[0]))
            for source, destination, host in trips:
                action = MigrateDomain(
                    destination_host=host.name,
                    destination_uri=host.migrate_uri,
                    migrate_uri=host.address,
                    qemu_version=(await destination.query_qemu()).version,
                )
                await source.migrate(vm, 1, action)
                assert await destination.settle_incoming(vm, 1)
            for incarnation, (source, destination, _) in enumerate(trips, start=1):
                await source.suspend(vm, incarnation, image)
                await destination.resume(vm, incarnation + 1, image)
                await destination.unpause(vm, incarnation + 1)
                image.unlink()

            await first.suspend(vm, 3, image)
            feature = "<feature policy='require' name='avx512f'/>"
            update_cookie(image, lambda cookie: cookie.replace("</cpu>", f"{feature}</cpu>"))
            with pytest.raises(XenApiError, match="specification: missing features: avx512f"):
                await second.resume(vm, 4, image)
