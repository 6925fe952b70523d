"""Xen Orchestra's imports, which get their redirect with an empty request.

Only the redirected request names the task.
"""

import http.client
import re
import shutil
from contextlib import closing
from functools import partial
from typing import Any
from urllib.parse import urlencode, urlsplit

import pytest

from tests.e2e.sdk.transfers import (
    CONTENT,
    SIZE,
    ask,
    attach,
    begin_put,
    get,
    has_ended,
    head_of,
    new_disk,
    place_for,
)
from tests.support.disks import assert_same_disks
from tests.support.pool import RunningPool, until

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")

# The length that the client announces if it does not know how much it will send.
UNKNOWN_LENGTH = 1 << 50


def test_a_vm_of_unknown_length_is_imported(pool: RunningPool, xenapi: Any, make_vm: Any) -> None:
    vm, disk = make_vm("endless"), new_disk(xenapi)
    attach(xenapi, vm, disk)
    assert ask(pool, "PUT", "/import_raw_vdi", CONTENT, vdi=disk)[0] == 200
    archive = ask(pool, "GET", "/export", uuid=vm)[1]
    task = xenapi.task.create("", "")

    with begin_put(f"{place_for(pool, '/import')}?task_id={task}", UNKNOWN_LENGTH) as connection:
        assert b" 200 " in head_of(connection), "it is answered before it sends"
        connection.sendall(archive)

    until(partial(has_ended, xenapi, task), what="the task ends")
    assert xenapi.task.get_error_info(task) == []
    (copy,) = re.findall(r"OpaqueRef:[\w-]+", xenapi.task.get_result(task))
    (vbd,) = xenapi.VM.get_VBDs(copy)
    assert get(pool, vdi=xenapi.VBD.get_VDI(vbd))[1] == CONTENT.ljust(SIZE, b"\0")
    xenapi.VM.destroy(copy)


def test_a_vm_is_imported_with_chunked_encoding(
    pool: RunningPool, xenapi: Any, make_vm: Any
) -> None:
    """As `curl -T -` does, which asks before, but would not say to the host how much it sends."""
    vm, disk = make_vm("chunked"), new_disk(xenapi)
    attach(xenapi, vm, disk)
    assert ask(pool, "PUT", "/import_raw_vdi", CONTENT, vdi=disk)[0] == 200
    archive = ask(pool, "GET", "/export", uuid=vm)[1]
    task = xenapi.task.create("", "")

    connection = http.client.HTTPConnection(urlsplit(pool.server).netloc, timeout=120)
    asked = urlencode({"session_id": pool.log_in(), "task_id": task})
    with closing(connection):
        pieces = (archive[x : x + 100_000] for x in range(0, len(archive), 100_000))
        connection.request("PUT", f"/import?{asked}", pieces, {"Expect": "100-continue"})
        assert connection.getresponse().status == 200

    (copy,) = re.findall(r"OpaqueRef:[\w-]+", xenapi.task.get_result(task))
    (vbd,) = xenapi.VM.get_VBDs(copy)
    assert get(pool, vdi=xenapi.VBD.get_VDI(vbd))[1] == CONTENT.ljust(SIZE, b"\0")
    xenapi.VM.destroy(copy)


def test_an_incomplete_vm_import_leaves_nothing(
    pool: RunningPool, xenapi: Any, make_vm: Any
) -> None:
    vm, disk = make_vm("halved"), new_disk(xenapi)
    attach(xenapi, vm, disk)
    assert ask(pool, "PUT", "/import_raw_vdi", CONTENT, vdi=disk)[0] == 200
    archive = ask(pool, "GET", "/export", uuid=vm)[1]
    disks = xenapi.VDI.get_all_records()
    broken = (
        archive[: len(archive) // 2],
        archive.replace(CONTENT[:64], bytes(64)),
        b"no XVA" * 99,
    )
    for data in broken:
        task = xenapi.task.create("", "")
        url = f"{place_for(pool, '/import')}?task_id={task}"
        with begin_put(url, len(data)) as connection:
            connection.sendall(data)
            assert b" 409 " in head_of(connection)
            assert b"IMPORT_ERROR" in connection.recv(4096)
        until(partial(has_ended, xenapi, task), what="the task ends")
        assert xenapi.task.get_error_info(task)[0].startswith("IMPORT_ERROR")
        assert_same_disks(xenapi, disks)


def test_a_redirected_disk_import_uses_the_task_that_the_second_request_names(
    pool: RunningPool, xenapi: Any
) -> None:
    disk, task = new_disk(xenapi), xenapi.task.create("", "")
    url = place_for(pool, "/import_raw_vdi", vdi=disk)
    with begin_put(f"{url}?task_id={task}", len(CONTENT)) as connection:
        connection.sendall(CONTENT)
        assert b" 200 " in head_of(connection)
    assert xenapi.task.get_status(task) == "success"
    assert get(pool, vdi=disk)[1] == CONTENT.ljust(SIZE, b"\0")

    refused = xenapi.task.create("", "")
    url = place_for(pool, "/import_raw_vdi", vdi=disk)
    with begin_put(f"{url}?task_id={refused}", SIZE + 1) as connection:
        assert b" 409 " in head_of(connection)
    assert xenapi.task.get_status(refused) == "failure"
    xenapi.VDI.destroy(disk)
