"""Global pytest configuration.

This module defines the Hypothesis profiles (selected by HYPOTHESIS_PROFILE), assigns tests to xdist
workers, tunes the garbage collector, detects resource leaks and blocking calls, and adds the logs of
pools to the reports of failed tests.
"""

import gc
import importlib
import os
import pkgutil
import sqlite3
import sys
import tempfile
import tracemalloc
from collections.abc import Generator, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import IO, Any, Final

import pytest
import structlog
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers
from structlog.typing import EventDict
from xdist.scheduler import LoadFileScheduling

import tests

# pytest shows the operands of a failed assertion in a support module only if the module was
# registered before its first import.
pytest.register_assert_rewrite(*(x.name for x in pkgutil.iter_modules(tests.__path__, "tests.")))

from tests.support.blocking_calls import detector  # noqa: E402
from tests.support.failure_logs import collect_logs, discard_released_logs  # noqa: E402

# All tests of each of these directories run in one worker, because the pool that they share is slow
# to start and uses CPU time even when idle.
SHARED_POOL_DIRECTORIES: Final = ("tests/e2e", "tests/e2e/cluster", "tests/e2e/sdk")
# These files form a group with a pool of its own. Otherwise their directory's worker finishes last.
WEB_UI_TESTS: Final = "tests/e2e/test_web_ui"
# These long files start their own pools, so they need not wait for their directory's worker either.
OWN_POOL_FILES: Final = {
    f"tests/e2e/test_{name}.py"
    for name in ("conversions", "pool_backups", "private_files", "total_loss", "vmware_imports")
}

# pytest collects the tests on virtual servers only if they are named, as by `make test-servers`.
collect_ignore = ["servers"]

# Log exceptions without the local variables of each frame, which take a second to render.
structlog.configure(
    processors=[
        *structlog.get_config()["processors"][:-1],
        structlog.dev.ConsoleRenderer(exception_formatter=structlog.dev.plain_traceback),
    ]
)

# Objects from imports and test collection live until the end of the run. Scanning them repeatedly
# would take 10 % of the total time.
gc.disable()


BLOCKING_CALLS: Final = pytest.StashKey[IO[str]]()


def pytest_configure(config: pytest.Config) -> None:
    report = tempfile.NamedTemporaryFile("r", prefix="blocking-calls-")  # noqa: SIM115
    config.add_cleanup(report.close)
    config.stash[BLOCKING_CALLS] = report
    os.environ[detector.REPORT_VARIABLE] = report.name
    detector.install()


@pytest.fixture(autouse=True)
def blocking_calls(pytestconfig: pytest.Config) -> Iterator[IO[str]]:
    """Fail a test during which a service has made a blocking call, in any process.

    The fixture's value has the reports that have not been read yet.
    """
    report = pytestconfig.stash[BLOCKING_CALLS]
    yield report
    if found := report.read():
        pytest.fail(f"Blocking calls were detected:\n{found}", pytrace=False)


@pytest.fixture
def internal_errors() -> Iterator[list[BaseException]]:
    """Fail a test during which this process has logged an exception, except in `capture_logs`.

    Background tasks, the writer and the agent log a crash and continue, which would hide it. A test
    that expects an exception removes it from the fixture's value.
    """
    errors: list[BaseException] = []

    def record(_logger: object, _method: str, entry: EventDict) -> EventDict:
        logged = entry.get("exc_info")
        if error := sys.exception() if logged is True else logged:
            errors.append(error)
        return entry

    processors = structlog.get_config()["processors"]
    structlog.configure(processors=[record, *processors])
    yield errors
    structlog.configure(processors=processors)
    if errors:
        raise errors[0]


def pytest_runtest_logstart() -> None:
    discard_released_logs()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the logs of all pools to the report of a failed test or fixture."""
    report = yield
    if report.failed:
        report.sections += collect_logs().items()
    return report


def pytest_keyboard_interrupt(excinfo: pytest.ExceptionInfo[BaseException]) -> None:
    """Print the logs of all pools, because a hung test that is interrupted gets no report."""
    if excinfo.type is KeyboardInterrupt:
        sys.stderr.writelines(f"=== {title}\n{text}\n" for title, text in collect_logs().items())


def pytest_collectstart(collector: pytest.Collector) -> None:
    if hasattr(collector.config, "workerinput"):
        precompile_worker_share(collector.config)


@cache
def precompile_worker_share(config: pytest.Config) -> None:
    """Import this xdist worker's share of the test files, before it collects all of them.

    The other workers compile the remaining files to bytecode in parallel.
    """
    worker: dict[str, Any] = config.workerinput  # type: ignore[attr-defined]
    chosen = [Path(argument.partition("::")[0]).absolute() for argument in config.args]
    files = sorted(file for path in chosen for file in (path, *path.rglob("test_*.py")))
    for file in files[int(worker["workerid"].removeprefix("gw")) :: worker["workercount"]]:
        name = ".".join(file.relative_to(config.rootpath).with_suffix("").parts)
        # A file that cannot be imported fails or is skipped later, during collection.
        with suppress(Exception, pytest.skip.Exception):
            importlib.import_module(name)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Run the tests with a real Ceph only among the slow tests, even if the machine has Ceph."""
    if item.get_closest_marker("ceph"):
        item.add_marker(pytest.mark.nightly)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Fail a test that lacks its Ceph, which the setup provides for root. Other users skip it."""
    if (mark := item.get_closest_marker("ceph")) and (obstacle := mark.kwargs["obstacle"]):
        if os.geteuid() != 0:
            pytest.skip(obstacle)
        pytest.fail(obstacle, pytrace=False)


def pytest_collection_finish() -> None:
    gc.freeze()
    gc.set_threshold(200_000, 20, 100)  # the same thresholds as a master
    gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None]:
    """Collect garbage after the last test of each file, and fail if the file leaked a resource.

    An unclosed socket, file or process in a reference cycle warns only when it is collected.
    Without this hook, the warning fails whichever test the worker runs at that time.
    """
    yield
    if nextitem is not None and nextitem.path == item.path:
        return
    # pytest retains the last test's fixture values and traceback until the next test starts.
    getattr(item, "funcargs", {}).clear()
    for name in ("last_exc", "last_type", "last_value", "last_traceback"):
        vars(sys).pop(name, None)
    if leaks := collect_leaks():
        hint = "To see where they were allocated, run that file with PYTHONTRACEMALLOC=20."
        details = "\n".join([*leaks, hint])
        pytest.fail(f"{item.path.name} leaked resources: {details}", pytrace=False)


def collect_leaks() -> list[str]:
    """Run the garbage collector, and return the warnings and errors that finalizers raise."""
    leaks: list[str] = []

    def record(unraisable: sys.UnraisableHookArgs) -> None:
        allocation = tracemalloc.get_object_traceback(unraisable.object)
        leaks.append(
            "\n".join([repr(unraisable.exc_value), *(allocation.format() if allocation else ())])
        )

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "unraisablehook", record)
        gc.collect()
    # The survivors are reports, caches and shared fixtures. Scanning them again takes 0.15 s per
    # file.
    gc.freeze()
    return leaks


@pytest.fixture(autouse=True)
def fail_on_unclosed_database() -> Iterator[None]:
    """Fail a test that leaves a SQLite connection open.

    Python 3.13 reports such a leak only when the garbage collector finds it, which fails an
    unrelated test. Older versions do not report it.
    """
    connect = sqlite3.connect
    connections: list[tuple[object, sqlite3.Connection]] = []

    def connect_and_record(database: Any, *args: Any, **options: Any) -> sqlite3.Connection:
        connection: sqlite3.Connection = connect(database, *args, **options)
        connections.append((database, connection))
        return connection

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sqlite3, "connect", connect_and_record)
        yield
    leaked = [database for database, connection in connections if is_open(connection)]
    assert not leaked, f"the test left SQLite connections open: {leaked}"


def is_open(connection: sqlite3.Connection) -> bool:
    try:
        return connection.total_changes >= 0
    except sqlite3.ProgrammingError:
        return False


def scheduling_scope(nodeid: str) -> str:
    """Return the scope of a test: its file, or the group of files that share a pool."""
    file = nodeid.partition("::")[0]
    if file.startswith(WEB_UI_TESTS):
        return WEB_UI_TESTS
    directory = file.rpartition("/")[0]
    is_shared = directory in SHARED_POOL_DIRECTORIES and file not in OWN_POOL_FILES
    return directory if is_shared else file


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    """With `--dist loadfile`, send all tests of a `scheduling_scope` to the same worker.

    The slow tests are scheduled by file, because one worker would need an hour for their groups.
    """
    if config.getvalue("dist") != "loadfile" or config.getvalue("markexpr").startswith("nightly"):
        return None
    scheduler = LoadFileScheduling(config, log)
    scheduler._split_scope = scheduling_scope
    return scheduler


_SLOW = (HealthCheck.too_slow, HealthCheck.data_too_large)
PROFILE: Final = os.environ.get("HYPOTHESIS_PROFILE", "dev")
# The "dev" profile generates the same examples in every run, so that a failure is always caused by
# a code change. Only the nightly profile tries new examples.
if PROFILE == "dev":
    # Otherwise Hypothesis draws some examples from the constants of the modules imported so far,
    # which depend on the other tests that this worker has run.
    vars(providers).update(is_local_module_file=lambda _path: False)
settings.register_profile(
    "dev",
    max_examples=50,
    deadline=None,
    print_blob=True,
    derandomize=True,
    suppress_health_check=_SLOW,
)
settings.register_profile(
    "nightly",
    max_examples=int(os.environ.get("VMPOOL_EXAMPLES", "10000")),
    deadline=None,
    print_blob=True,
    suppress_health_check=_SLOW,
)
settings.load_profile(PROFILE)
