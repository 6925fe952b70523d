"""A VM import whose leader or host dies midway ends its task, and leaves nothing behind."""

import shutil
import socket
from functools import partial
from typing import Any
from urllib.parse import urlencode

import pytest

from tests.e2e.sdk.transfers import CONTENT, ask, attach, begin_put, has_ended, new_disk, place_for
from tests.support.disks import assert_same_disks
from tests.support.pool import RunningPool, until

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")


def begin_import(pool: RunningPool, task: str, length: int, *, asks_first: bool) -> socket.socket:
    if asks_first:
        return begin_put(f"{place_for(pool, '/import')}?task_id={task}", length)
    query = urlencode({"session_id": pool.log_in(), "task_id": task})
    return begin_put(f"{pool.server}/import?{query}", length)


@pytest.mark.parametrize(
    ("victim", "asks_first"),
    [
        pytest.param("master", True, id="leader"),
        pytest.param("master", False, id="leader that passes it on"),
        pytest.param("host", True, id="host"),
    ],
)
def test_a_partially_imported_vm_is_removed_when_its_import_cannot_finish(
    pool: RunningPool, xenapi: Any, make_vm: Any, victim: str, asks_first: bool
) -> None:
    vm, disk = make_vm("broken"), new_disk(xenapi)
    attach(xenapi, vm, disk)
    assert ask(pool, "PUT", "/import_raw_vdi", CONTENT, vdi=disk)[0] == 200
    archive = ask(pool, "GET", "/export", uuid=vm)[1]
    before, task = xenapi.VDI.get_all_records(), xenapi.task.create("", "")

    def host_at_work() -> str:
        for new in {*xenapi.VDI.get_all()} - before.keys():
            if xenapi.VDI.get_missing(new):
                (working,) = xenapi.VDI.get_current_operations(new)
                return str(xenapi.host.get_name_label(xenapi.task.get_resident_on(working)))
        return ""

    with begin_import(pool, task, len(archive), asks_first=asks_first) as connection:
        connection.sendall(archive[: len(archive) // 2])
        host = until(host_at_work, what="a new disk is being filled")
        pool.kill(host if victim == "host" else victim)
        with pool.session_after_restart() as after:
            until(partial(has_ended, after, task), what="the task ends")
            assert after.task.get_status(task) == "failure"
            assert after.task.get_error_info(task)
            assert_same_disks(after, before)
            assert after.VM.get_by_name_label("broken") == [vm]
