"""Fixtures for lab tests: a pool of two real hosts per file, and Debian packages."""

import contextlib
import os
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from deploy.lab.hosts import Lab
from deploy.lab.preflight import LabUnavailable
from deploy.package.fresh import build_for_release
from deploy.package.rootfs import building
from deploy.package.signing import signing_key
from tests.e2e.lab.updates import build_commit, has_commit
from tests.golden.releases import recorded_releases
from tests.support.http import short_directory
from tests.support.lab.guests import LabPool
from tests.support.lab.networks import own_network
from tests.support.lab.next_version import BASE_VERSION, NEXT_VERSION, next_version
from tests.support.lab.roots import chosen_release
from tests.support.pool import RunningPool


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(call: pytest.CallInfo[None]) -> None:
    """Skip a test that raises LabUnavailable, for example for an unreachable apt archive."""
    if call.excinfo is not None and isinstance(call.excinfo.value, LabUnavailable):
        skip = partial(pytest.skip, str(call.excinfo.value))
        call.excinfo = pytest.CallInfo.from_call(skip, call.when).excinfo


@pytest.fixture(scope="module")
def stage() -> Iterator[LabPool]:
    """A lab pool of two real hosts with an API session, shared by all tests of a file."""
    from tests.support.lab.leftovers import remains

    name = own_network("guests").name
    with short_directory() as directory:
        pool = RunningPool(directory / "pool", hosts=2, hypervisor="lab", name=name)
        try:
            pool.start()
            with pool.session() as api:
                lab_stage = LabPool(pool, api)
                with lab_stage.sessions:
                    yield lab_stage
            pool.stop()
            assert remains(pool.data, name) == []
        finally:
            pool.kill_all()
            with contextlib.suppress(LabUnavailable):
                Lab.open(pool.data / "lab").down()


@pytest.fixture(scope="module")
def without_shared_directory() -> Iterator[None]:
    """Give each agent of `stage` a VTPM directory of its own, as `vmpool pool init` does."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("VMPOOL_AGENT_STORAGE_SHARED", "false")
        patch.setenv("VMPOOL_AGENT_STORAGE_DIRECTORY", "")
        patch.setenv("VMPOOL_AGENT_ISO_DIRECTORY", "")
        yield


@pytest.fixture(scope="module")
def local_stage(without_shared_directory: None, stage: LabPool) -> LabPool:
    """`stage` as a default installation, whose hosts keep TPM state and memory images locally."""
    stage.api.pool.set_suspend_image_SR(stage.api.pool.get_all()[0], "OpaqueRef:NULL")
    for pbd in stage.api.SR.get_PBDs(stage.sr):
        stage.api.PBD.unplug(pbd)
    stage.api.SR.forget(stage.sr)
    return stage


def _built_once(factory: pytest.TempPathFactory, name: str, build: Callable[[Path], Path]) -> Path:
    """Return the file that `build` creates in a new directory. All workers of a run share it."""
    own = factory.getbasetemp()
    link = (own.parent if "PYTEST_XDIST_WORKER" in os.environ else own) / name
    with building(link):
        if not link.exists():
            link.symlink_to(build(Path(tempfile.mkdtemp(prefix=name, dir=link.parent))))
    return link.resolve()


def _package_for(release: str, factory: pytest.TempPathFactory) -> Path:
    with signing_key("") as key:
        return _built_once(
            factory, f"package-{release}", lambda out: build_for_release(release, out, key)
        )


@pytest.fixture(scope="session")
def package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The package of this version: the file that VMPOOL_PACKAGE names, or a new build.

    `make package` builds a suitable file. A new build takes two minutes.
    """
    if prebuilt := os.environ.get("VMPOOL_PACKAGE"):
        return Path(prebuilt)
    return _package_for(chosen_release(), tmp_path_factory)


@pytest.fixture(scope="session")
def packages(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """The packages for Debian 12 and 13, by code name."""
    return {x: _package_for(x, tmp_path_factory) for x in ("bookworm", "trixie")}


@pytest.fixture(scope="session")
def base_package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The package from which the tests of updates start, built from BASE_VERSION's commit."""
    release = recorded_releases()[BASE_VERSION]
    if not has_commit(release.commit):
        pytest.fail(
            f"this clone lacks the release {BASE_VERSION}: run `git fetch origin {release.commit}`"
        )
    return _built_once(tmp_path_factory, "base", partial(build_commit, release.commit))


@pytest.fixture(scope="session")
def next_package(package: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of `package` with NEXT_VERSION."""
    return _built_once(
        tmp_path_factory, "next", lambda out: next_version(package, out, NEXT_VERSION)
    )
