"""The pool of virtual servers, and the evidence that a failed test prints."""

from collections.abc import Generator, Iterator
from contextlib import suppress
from typing import Final

import pytest

from deploy.lab.preflight import LabFailed, lab_unavailable_reason
from tests.support.failure_logs import (
    registered_logs,
    tails_of,
)
from tests.support.servers.pool import ServerPool, chosen_release
from tests.support.servers.server import Server

# The first test also builds and boots the servers.
TEST_TIMEOUT_S: Final = 7_200
# The end of each server's journal at the start of a test.
CURSORS: Final = pytest.StashKey[dict[Server, str]]()
WAS_RUNNING: Final = pytest.StashKey[bool]()


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker(pytest.mark.timeout(TEST_TIMEOUT_S))


@pytest.fixture(scope="session")
def session_pool(pytestconfig: pytest.Config) -> Iterator[ServerPool]:
    """The pool. It keeps running after the tests if it was running before them."""
    if reason := lab_unavailable_reason():
        pytest.exit(reason, returncode=1)
    pool = ServerPool(chosen_release())
    was_running = pytestconfig.stash[WAS_RUNNING] = bool(pool.native.pid)
    logs = [pool.native.changes / "var/log/vmpool/vmpool-master.log"]
    logs += [x.directory / name for x in pool.servers for name in ("serial.log", "qemu.log")]
    try:
        with registered_logs("the servers", lambda: tails_of(logs)):
            pool.up()
            yield pool
    finally:
        if not was_running:
            pool.down()


@pytest.fixture(scope="module")
def module_pool(session_pool: ServerPool, request: pytest.FixtureRequest) -> Iterator[ServerPool]:
    """The pool. After a file with a failed test, the next file starts from the checkpoint."""
    failures = request.session.testsfailed
    yield session_pool
    if request.session.testsfailed > failures and not request.config.stash[WAS_RUNNING]:
        session_pool.down()


@pytest.fixture
def pool(module_pool: ServerPool, request: pytest.FixtureRequest) -> ServerPool:
    """The running pool, for a test that cleans up after itself."""
    if not module_pool.native.pid:
        module_pool.up()
    request.node.stash[CURSORS] = {each: each.journal_cursor() for each in module_pool.servers}
    return module_pool


@pytest.fixture
def disposable_pool(pool: ServerPool) -> Iterator[ServerPool]:
    """The running pool, for a test that may damage it. The next test starts from the checkpoint."""
    yield pool
    pool.down()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the journals of the servers to the report of a failed test."""
    report = yield
    if report.failed and report.when != "teardown" and CURSORS in item.stash:
        with suppress(LabFailed):
            for server, cursor in item.stash[CURSORS].items():
                report.sections.append((server.name, server.evidence(cursor)))
    return report
