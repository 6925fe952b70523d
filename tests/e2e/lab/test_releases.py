"""Each distribution release in the README runs the demo and an installed pool."""

import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from deploy.lab.network import LabNetwork
from deploy.package.fresh import build_for_release, build_in_clone, fresh_clone
from deploy.package.signing import signing_key
from host_agent.shell.qemu.memory_images import update_cookie
from shared.protocol.messages import MigrateDomain
from shared.settings.ha_timeout import TIMEOUT_S_MIN
from shared.xenapi.errors import XenApiError
from tests.contract.hypervisors import config, on_lab_host, opened
from tests.e2e.lab.installed_pools import (
    INSTALL,
    are_complete,
    installed_pool,
    migrate,
    starts,
    versions,
)
from tests.e2e.lab.leader_changes import UPDATE_S_MAX, Pool, has_ended
from tests.e2e.lab.pools import START_S_MAX, client_of, hosts_with_storage, is_replicated, live
from tests.support.browser import (
    CONNECTION_ERRORS,
    logged_in,
    needs_browser,
    region,
    running_browser,
)
from tests.support.installer import installer_iso
from tests.support.lab.booted import HAS_SYSTEMD, BootedMachine
from tests.support.lab.leftovers import remains
from tests.support.lab.machines import clean_machines
from tests.support.lab.mixed_releases import mixed_lab
from tests.support.lab.networks import own_network
from tests.support.lab.next_version import (
    CURRENT_VERSION,
    LATEST_VERSION,
    NEXT_VERSION,
    next_version,
)
from tests.support.lab.protected import enable_ha
from tests.support.lab.roots import ARCHIVES, ROOTS, chosen_release
from tests.support.nfs import fake_nfs_mount_on
from tests.support.pool import until
from vmpool.client.errors import ClientError

pytestmark = [*ROOTS, HAS_SYSTEMD]
# The current release is tested in every run. The previous release, on which most people develop,
# and the next one are tested in the release check.
RELEASES = [
    pytest.param("trixie", id="Debian 13"),
    pytest.param("bookworm", id="Debian 12", marks=pytest.mark.nightly),
    pytest.param("testing", id="Debian testing", marks=pytest.mark.nightly),
]
AGAIN_S_MAX = 120.0


def test_a_guest_migrates_between_installed_machines_of_the_current_release(tmp_path: Path) -> None:
    """This is the short form of the next test, without the demonstration and the failover."""
    with signing_key("") as key:
        package = build_for_release("trixie", tmp_path, key)
    with installed_pool(package, tmp_path, "current", release="trixie") as (first, _):
        until(lambda: hosts_with_storage(first) == 2, what="both hosts use the share")
        (first.shared / "vms/iso/tiny.iso").write_bytes(installer_iso())
        first.vmpool(*INSTALL, "--name", "db")
        migrate(first, "db")
        assert starts([first]) == {"db": 1}


@pytest.mark.nightly
@pytest.mark.parametrize("release", RELEASES)
def test_a_release_runs_the_demonstration_and_a_pool_of_installed_machines(
    release: str, tmp_path: Path
) -> None:
    with fresh_clone(tmp_path / "fresh", release) as clone:
        network = own_network("fresh").name
        shown = clone.make("run", ONCE="1", LISTEN="127.0.0.1:0", POOL=network)
        assert "a restart of demo was scheduled" in shown
        assert "demo no longer needs a restart: it is Running" in shown
        assert remains(clone.directory / ".vmpool", network) == []
        with signing_key("") as key:
            package = build_in_clone(clone, tmp_path, key)

    make = partial(BootedMachine, release=release)
    with clean_machines(tmp_path, "release", 3, make) as machines:
        for machine in machines:
            machine.boot()
            machine.install(package)
            fake_nfs_mount_on(machine)
        a_guest_starts_migrates_and_goes_on_elsewhere(machines)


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


@pytest.mark.nightly
def test_guests_move_between_releases_as_while_a_pool_is_upgraded(
    packages: dict[str, Path], tmp_path: Path
) -> None:
    with mixed_pool(tmp_path, packages, *packages) as machines:
        older, newer = machines
        for name, firmware in (("db", []), ("web", ["--firmware", "uefi"])):
            hardware = ["--iso", "tiny.iso", "--disk", "16MiB", "--memory", "256MiB", *firmware]
            older.vmpool("vm", "install", name, *hardware)
            for first, second in ((older, newer), (newer, older)):
                older.vmpool("vm", "shutdown", name, "--force")
                older.vmpool("vm", "start", name, "--on", first.name)
                older.vmpool("vm", "migrate", name, "--to", second.name)
                older.vmpool("vm", "migrate", name, "--to", first.name)
                assert home_of(name, machines) == first.name
            for machine in machines:
                older.vmpool("vm", "suspend", name)
                older.vmpool("vm", "resume", name, "--on", machine.name)
                assert home_of(name, machines) == machine.name


@pytest.mark.nightly
@pytest.mark.timeout(3_600)
def test_all_machines_are_upgraded_to_the_next_release_by_apt_while_a_guest_runs(
    packages: dict[str, Path], tmp_path: Path
) -> None:
    with mixed_pool(tmp_path, packages, *["bookworm"] * 3) as machines:
        first = machines[0]
        until(
            lambda: is_replicated(first),
            what="the event log has three replicas",
            timeout_s=START_S_MAX,
        )
        first.vmpool(*INSTALL, "--name", "db")
        first.vmpool("vm", "protect", "db")
        first.vmpool("ha", "enable", "--tolerate", "1")
        for machine in machines:
            if home_of("db", machines) != machine.name:
                first.vmpool("vm", "migrate", "db", "--to", machine.name)
            upgrade_to_trixie(machine, machines, packages["trixie"])
            first.vmpool("vm", "migrate", "db", "--to", machine.name)
        assert starts(machines) == {"db": 1}


def upgrade_to_trixie(machine: BootedMachine, machines: list[BootedMachine], package: Path) -> None:
    """Follow "Upgrade to the next Debian release" in docs/how-to/deploy.md."""
    machine.vmpool("host", "evacuate", machine.name)
    machine.command("sed", "-i", "s/bookworm/trixie/", "/etc/apt/sources.list")
    machine.install_packages(by="update")
    shutil.copy(package, machine.shared)
    machine.install_packages(f"/srv/{package.name}", by="full-upgrade")
    machine.shut_down()
    machine.boot()
    # If the outage was too short for the pool to notice, it still waits for the shutdown to finish.
    enable = partial(machine.run, "host", "enable", machine.name)
    until(lambda: enable().returncode == 0, what="the host can be enabled", timeout_s=AGAIN_S_MAX)
    until(lambda: live(machines) == 3, what="all hosts are live", timeout_s=START_S_MAX)
    assert "debian13" in machine.command("dpkg-query", "--show", "vmpool")
    until(
        partial(are_complete, machines),
        what="the event log has three replicas",
        timeout_s=START_S_MAX,
    )


@needs_browser
@pytest.mark.nightly
def test_each_machine_of_a_mixed_pool_gets_the_package_for_its_release_while_a_guest_runs(
    packages: dict[str, Path], tmp_path: Path
) -> None:
    with mixed_pool(tmp_path, packages, "bookworm", "trixie", "bookworm") as machines:
        first = machines[0]
        until(
            lambda: is_replicated(first),
            what="the event log has three replicas",
            timeout_s=START_S_MAX,
        )
        first.vmpool(*INSTALL, "--name", "db")
        for machine in (
            machines
        ):  # Labs take turns at the packages that they share, which an update does not know.
            machine.command("umount", f"/{ARCHIVES}")
        older, newer = (
            next_version(each, first.shared, NEXT_VERSION) for each in packages.values()
        )

        refused = first.run("pool", "update", f"/srv/{older.name}")
        assert f"n2: there is no package for debian13 on amd64; add {newer.name}" in refused.stderr
        assert versions(machines) == {CURRENT_VERSION}
        first.vmpool("pool", "update", f"/srv/{older.name}", f"/srv/{newer.name}")
        assert versions(machines) == {NEXT_VERSION}

        latest = [next_version(each, first.shared, LATEST_VERSION) for each in packages.values()]
        update_from_the_page(Pool(machines), latest)
        assert versions(machines) == {LATEST_VERSION}
        started = first.vmpool(
            "events", "--vm", "db", "--type", "VmStarted", "--after", "0", "--json"
        )
        assert len(started.splitlines()) == 1
        assert home_of("db", machines)


def update_from_the_page(pool: Pool, packages: list[Path]) -> None:
    """Update all machines, and kill the leader's master in the middle of that."""
    target = pool.target
    with (
        running_browser() as browser,
        logged_in(
            browser,
            f"https://{pool.leader().address}",
            target.user,
            target.password,
            tolerated=CONNECTION_ERRORS,
        ) as page,
    ):
        page.get_by_role("link", name="Pool", exact=True).click()
        software = region(page, "Software")
        software.get_by_role("button", name="Update all machines").click()
        software.get_by_label("Update packages").set_input_files(packages)
        software.get_by_role("button", name="Start update").click()
        software.get_by_text(f"1 of 3 machines run {LATEST_VERSION}").wait_for(
            timeout=UPDATE_S_MAX * 1_000
        )
        pool.leader().command(
            "systemctl", "kill", "--kill-who=main", "--signal=KILL", "vmpool-master"
        )
        until(lambda: pool.calling(has_ended), what="the update has ended", timeout_s=UPDATE_S_MAX)


@pytest.fixture(scope="module")
def packages(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """The packages for Debian 12 and 13, by code name."""
    directory = tmp_path_factory.mktemp("packages")
    with signing_key("") as key:
        return {x: build_for_release(x, directory, key) for x in ("bookworm", "trixie")}


@contextmanager
def mixed_pool(
    folder: Path, packages: Mapping[str, Path], *releases: str
) -> Iterator[list[BootedMachine]]:
    """Yield machines with these releases, which are a pool with storage that all share."""

    def make(folder: Path, network: LabNetwork, number: int) -> BootedMachine:
        return BootedMachine(folder, network, number, release=releases[number - 1])

    with clean_machines(folder, "mixed", len(releases), make) as machines:
        for machine in machines:
            machine.boot()
            machine.install(packages[machine.release])
            fake_nfs_mount_on(machine)
        become_a_pool(machines)
        yield machines


def a_guest_starts_migrates_and_goes_on_elsewhere(machines: list[BootedMachine]) -> None:
    """On a pool that these machines become, of three masters."""
    first, second, third = machines
    become_a_pool(machines)
    until(
        lambda: is_replicated(first), what="the event log has three replicas", timeout_s=START_S_MAX
    )
    first.vmpool(*INSTALL, "--name", "db")
    first.vmpool("vm", "migrate", "db", "--to", second.name)
    first.vmpool("vm", "protect", "db")
    enable_ha(machines, timeout_s=TIMEOUT_S_MIN)
    second.stop()
    others = [first, third]
    until(
        lambda: home_of("db", others) in {each.name for each in others},
        what="the VM runs on another host",
        timeout_s=AGAIN_S_MAX,
    )
    started = first.vmpool("events", "--vm", "db", "--type", "VmStarted", "--after", "0", "--json")
    assert len(started.splitlines()) == 2


def become_a_pool(machines: list[BootedMachine]) -> None:
    """With storage that all share, and an ISO there."""
    first, *others = machines
    (first.shared / "vms").mkdir()
    first.vmpool("pool", "init", "--shared", "nas:/vms")
    until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
    for machine in others:
        machine.vmpool("pool", "join", first.vmpool("pool", "token").split()[-1])
    until(lambda: live(machines) == len(machines), what="all hosts are live", timeout_s=START_S_MAX)
    (first.shared / "vms/iso/tiny.iso").write_bytes(installer_iso())


def home_of(name: str, machines: list[BootedMachine]) -> str:
    """Return the name of the host on which a VM runs; "" if it does not."""
    try:
        with client_of(machines) as client:
            (vm,) = client.call("VM.get_by_name_label", name)
            if client.call("VM.get_power_state", vm) != "Running":
                return ""
            host = client.call("VM.get_resident_on", vm)
            return str(client.call("host.get_name_label", host))
    except ClientError:  # The leader has gone with the host.
        return ""
