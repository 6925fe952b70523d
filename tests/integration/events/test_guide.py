"""The programs in the guide for event consumers work as printed, on a real pool."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.source_files import ROOT
from tests.support.cli import create_vm, vmpool
from tests.support.consumers import rows, running
from tests.support.pool import RunningPool, running_pool, until
from vmpool.events import ApiError, ClientError, follow

pytestmark = pytest.mark.nats

GUIDE: Final = ROOT / "docs" / "how-to" / "consume-events.md"


@pytest.fixture(scope="module")
def pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningPool]:
    """A pool with the consumers `api` and `nats`, whose directories are in its data directory."""
    with running_pool(tmp_path_factory.mktemp("guide"), hosts=1) as pool:
        for name in ("nats", "api"):
            vmpool(pool, "consumer", "create", name, "--directory", str(pool.data / f"{name}-user"))
        yield pool


def wait_for_output(process: subprocess.Popen[bytes], directory: Path, text: str) -> None:
    def has_printed() -> bool:
        has_ended, is_found = process.poll() is not None, text in (directory / "out").read_text()
        assert is_found or not has_ended, (directory / "err").read_text()
        return is_found

    until(has_printed, what=f"the consumer prints {text}")


def snippet(containing: str) -> str:
    """Return the guide's Python program that contains a text."""
    programs: list[str] = re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    (program,) = (x for x in programs if containing in x)
    return program


def test_the_durable_consumer_and_the_examples_run(pool: RunningPool) -> None:
    directory, program = pool.data / "api-user", snippet("sqlite3")
    assert program.count("\n") <= 20
    for name in ("first", "second"):
        create_vm(pool, name)
        vmpool(pool, "vm", "start", name)
        with running(directory, "-c", program) as process:
            wait_for_output(process, directory, f"user:root started {name}")
    database = directory / "starts.sqlite"
    assert rows(database, "SELECT count(*) FROM starts WHERE vm = 'first'") == [(1,)]
    with running(directory, ROOT / "examples" / "billing.py", "billing.json") as process:
        wait_for_output(process, directory, ",second,0.0")
    with running(directory, ROOT / "examples" / "inventory.py", "vms.sqlite", "--once") as process:
        assert process.wait() == 0
    sql = "SELECT power_state, host FROM inventory WHERE name = 'second'"
    assert rows(directory / "vms.sqlite", sql) == [("Running", "host1")]


def test_the_nats_subscriber_reports_only_real_gaps(pool: RunningPool) -> None:
    directory = pool.data / "nats-user"
    with running(directory, "-c", snippet("nats.connect"), "1") as process, pool.session() as api:

        def has_received_events() -> bool:
            assert process.poll() is None, (directory / "err").read_text()
            api.event.inject("pool", api.pool.get_all()[0])
            return (directory / "out").read_text().count("ObjectTouched") > 1

        until(has_received_events, what="the subscriber receives events", interval_min_s=0.1)
    output = (directory / "out").read_text()
    assert re.findall(r"^gap: expected event (\d+)", output, re.MULTILINE) == ["2"]


def test_missing_or_revoked_credentials_are_not_retried(pool: RunningPool, tmp_path: Path) -> None:
    with pytest.raises(ClientError, match=r"has no vmpool\.json"):
        next(follow(data=tmp_path))
    vmpool(pool, "consumer", "create", "revoked", "--directory", str(tmp_path / "revoked"))
    consumer = follow(data=tmp_path / "revoked")
    assert next(consumer).sequence == 1
    vmpool(pool, "consumer", "revoke", "revoked")
    with pytest.raises(ApiError, match="SESSION_AUTHENTICATION_FAILED"):
        list(consumer)
