"""Shared pools for end-to-end tests. Each starts once, and tests create their own VMs."""

import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import XenAPI

from deploy.package.signing import SigningKey
from shared.untrusted.package_signature import EXTRA_KEYS_DIRECTORY
from tests.support.browser import logged_in, running_browser
from tests.support.pool import RunningPool, running_pool, until
from tests.support.s3 import has_s3_server, s3_repository
from tests.support.small_package import new_key
from tests.support.vms import vm_record
from vmpool.backup.targets.target import resolve_target

MakeVm = Callable[..., str]


@pytest.fixture(scope="package")
def simulated_pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningPool]:
    """A pool of three simulated hosts."""
    with running_pool(tmp_path_factory.mktemp("simulated"), hosts=3) as pool:
        yield pool


@pytest.fixture(scope="package")
def embedded_pool() -> Iterator[RunningPool]:
    """One host with QEMU, and disks in files.

    Create its VMs with `--network none`. The host sees this machine's bridges, including the
    temporary ones of other workers' labs.
    """
    if os.geteuid() != 0 or shutil.which("qemu-system-x86_64") is None:
        pytest.skip("an embedded QEMU driver needs root and qemu-system-x86_64")
    # Use a short directory name, because the path of QEMU's socket is limited to 107 characters.
    with (
        tempfile.TemporaryDirectory(prefix="v") as directory,
        running_pool(Path(directory), hosts=1, hypervisor="embed") as pool,
    ):
        yield pool


@pytest.fixture
def pool(simulated_pool: RunningPool) -> RunningPool:
    """The pool under test, which is the simulated pool unless a module overrides this."""
    return simulated_pool


@pytest.fixture
def xenapi(pool: RunningPool) -> Iterator[Any]:
    """A XenAPI SDK session with the pool under test."""
    with pool.session() as session:
        yield session


@pytest.fixture
def key(pool: RunningPool) -> Iterator[SigningKey]:
    """A package signing key that the pool trusts."""
    keys = pool.data / "master" / EXTRA_KEYS_DIRECTORY.relative_to("/")
    keys.mkdir(parents=True)
    with new_key() as signing_key:
        (keys / "vmpool-tests.gpg").write_bytes(signing_key.export_public_key())
        yield signing_key
    shutil.rmtree(keys)


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    """A browser that is shared by all tests of a file."""
    with running_browser() as browser:
        yield browser


@pytest.fixture
def page(browser: Any, simulated_pool: RunningPool) -> Iterator[Any]:
    """A browser page that is logged in to the simulated pool's web UI."""
    pool = simulated_pool
    with logged_in(browser, pool.server, pool.user, pool.password) as page:
        yield page


@pytest.fixture
def hosts(xenapi: Any) -> dict[str, str]:
    """The references of the simulated pool's hosts, by name."""
    return {record["name_label"]: ref for ref, record in xenapi.host.get_all_records().items()}


@pytest.fixture
def homes(xenapi: Any, hosts: dict[str, str], tmp_path: Path) -> Iterator[dict[str, str]]:
    """The references of two local SRs on different hosts, by host name.

    The test must leave both SRs empty.
    """
    sr_arguments: Any = ("0", "own", "", "file", "user", False, {})
    srs = {
        name: xenapi.SR.create(hosts[name], {"location": str(tmp_path / name)}, *sr_arguments)
        for name in sorted(hosts)[:2]
    }
    yield srs
    for sr in srs.values():
        # Images of deleted snapshots may still be merging.
        until(lambda sr=sr: xenapi.SR.get_VDIs(sr) == [], what="the SR is empty")  # type: ignore[misc]
        for pbd in xenapi.SR.get_PBDs(sr):
            xenapi.PBD.unplug(pbd)
        xenapi.SR.forget(sr)


@pytest.fixture
def local_iso(xenapi: Any, hosts: dict[str, str], tmp_path: Path) -> Iterator[str]:
    """The VDI of setup.iso, in a library that only host1 can access."""
    (library := tmp_path / "isos").mkdir()
    (library / "setup.iso").write_bytes(bytes(2048))
    config = {"location": str(library)}
    sr = xenapi.SR.create(hosts["host1"], config, "0", "isos", "", "iso", "iso", False, {})
    xenapi.SR.scan(sr)
    yield xenapi.SR.get_VDIs(sr)[0]
    xenapi.PBD.unplug(xenapi.SR.get_PBDs(sr)[0])
    xenapi.SR.forget(sr)


@pytest.fixture
def make_vm(xenapi: Any) -> Iterator[MakeVm]:
    """A factory for VMs that are destroyed after the test."""
    created: list[str] = []

    def make(name_label: str = "vm", /, **changes: Any) -> str:
        vm: str = xenapi.VM.create(vm_record(name_label, **changes))
        created.append(vm)
        return vm

    yield make
    for vm in created:
        for call in (xenapi.VM.hard_shutdown, xenapi.VM.destroy):
            with suppress(XenAPI.Failure):  # the test has already halted or destroyed the VM
                call(vm)
    with suppress(XenAPI.Failure):  # the test has logged out
        # The next test may count disks.
        until(lambda: not _vdis_being_deleted(xenapi), what="all VDI deletions have finished")


def _vdis_being_deleted(xenapi: Any) -> list[str]:
    """Return the VDIs that are being destroyed or merged in the background.

    Suspend images and the backing files of deleted disks are removed after the API call has
    returned.
    """
    disks = xenapi.VDI.get_all_records().items()
    background_operations = {"destroy", "update"}
    return [
        vdi for vdi, disk in disks if background_operations & {*disk["current_operations"].values()}
    ]


@pytest.fixture(params=["directory", pytest.param("s3", marks=pytest.mark.nightly)])
def backup_target(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """The value of a schedule's --to."""
    if request.param == "directory":
        (tmp_path / "backups").mkdir()
        yield str(tmp_path / "backups")
        return
    if not has_s3_server():
        pytest.skip("needs restic and an S3 server")
    with s3_repository(tmp_path) as repository:
        yield f"{repository}/vms"
        for path in ("vms", "vms/nightly"):
            staging = resolve_target(f"{repository}/{path}").directory
            shutil.rmtree(staging, ignore_errors=True)
