"""A pool metadata backup contains the event log that `vmpool pool restore` needs."""

import io
import json
import sqlite3
import tarfile
from contextlib import closing
from pathlib import Path
from typing import Any

from tests.e2e.sdk.transfers import ask
from tests.support.pool import RunningPool


def test_the_pools_own_state_is_for_pool_admins_and_without_keys(
    pool: RunningPool, xenapi: Any, operator: str, tmp_path: Path
) -> None:
    task = xenapi.task.create("Xen Orchestra: metadata", "")
    assert ask(pool, "GET", "/pool/xmldbdump", session_id=operator)[0] == 403
    status, dump = ask(pool, "GET", "/pool/xmldbdump", task_id=task)
    assert (status, xenapi.task.get_status(task)) == (200, "success")

    with tarfile.open(fileobj=io.BytesIO(dump)) as archive:
        assert archive.getnames() == ["manifest.json", "log.sqlite"]
        for name in archive.getnames():
            content = archive.extractfile(name)
            assert content is not None
            (tmp_path / name).write_bytes(content.read())
    manifest = json.loads((tmp_path / "manifest.json").read_text())
    with closing(sqlite3.connect(tmp_path / "log.sqlite")) as log:
        (tables,) = log.execute("SELECT count(*) FROM sqlite_master").fetchone()
    assert manifest["events"] > 0 < tables
