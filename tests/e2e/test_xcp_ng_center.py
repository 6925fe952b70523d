"""XCP-ng Center exports and imports VMs, and learns the outcome from their tasks."""

import io
import re
import shutil
import tarfile
from functools import partial
from typing import Any

import pytest

from tests.e2e.sdk.transfers import CONTENT, SIZE, attach, has_ended, new_disk
from tests.e2e.sdk.transfers import get as content_of
from tests.e2e.sdk.transfers import put as fill
from tests.support.clients.xcp_ng_center import get, put
from tests.support.pool import RunningPool, until

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")


def test_a_vm_is_exported_and_imported(pool: RunningPool, xenapi: Any, make_vm: Any) -> None:
    vm, disk, session = make_vm("centred"), new_disk(xenapi), pool.log_in()
    attach(xenapi, vm, disk)
    assert fill(pool, CONTENT, vdi=disk)[0] == 200

    task = xenapi.task.create("Export", "")
    uuid = xenapi.VM.get_uuid(vm)
    archive = get(pool.server, "/export", task_id=task, session_id=session, uuid=uuid)
    until(partial(has_ended, xenapi, task), what="the export ends")
    assert xenapi.task.get_status(task) == "success"

    sr = xenapi.VDI.get_SR(disk)
    task = xenapi.task.create("Import", "")
    put(pool.server, "/import", archive, task_id=task, session_id=session, sr_id=sr)
    until(partial(has_ended, xenapi, task), what="the import ends")
    assert xenapi.task.get_error_info(task) == []
    (copy,) = re.findall(r"OpaqueRef:[\w-]+", xenapi.task.get_result(task))
    (vbd,) = xenapi.VM.get_VBDs(copy)
    assert content_of(pool, vdi=xenapi.VBD.get_VDI(vbd))[1] == CONTENT.ljust(SIZE, b"\0")
    xenapi.VM.destroy(copy)


def test_a_vm_without_disks_is_exported_and_imported(
    pool: RunningPool, xenapi: Any, make_vm: Any
) -> None:
    """No host has it, so the leader sends it, and says how long it is."""
    vm, session = make_vm("bare"), pool.log_in()
    archive = get(pool.server, "/export", session_id=session, uuid=xenapi.VM.get_uuid(vm))
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        assert files.getnames() == ["ova.xml"]
    task = xenapi.task.create("Import", "")
    put(pool.server, "/import", archive, task_id=task, session_id=session)
    until(partial(has_ended, xenapi, task), what="the import ends")
    assert xenapi.task.get_error_info(task) == []
    xenapi.VM.destroy(*re.findall(r"OpaqueRef:[\w-]+", xenapi.task.get_result(task)))


def test_xcp_ng_center_gets_the_reason_why_a_file_cannot_be_imported(
    pool: RunningPool, xenapi: Any
) -> None:
    task = xenapi.task.create("Import", "")
    put(pool.server, "/import", b"no XVA" * 999, task_id=task, session_id=pool.log_in())
    until(partial(has_ended, xenapi, task), what="the import ends")
    assert xenapi.task.get_error_info(task)[0] == "IMPORT_ERROR"
