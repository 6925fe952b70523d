"""Uploading ISOs into an ISO library as each client does, and removing them."""

import http.client
import shutil
import struct
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

import pytest

from tests.e2e.sdk.transfers import CONTENT, ask, ask_at, has_ended, new_disk, put
from tests.support.cli import vmpool
from tests.support.pool import RunningPool, refusal, until

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")


def test_an_iso_is_uploaded_into_a_library(
    pool: RunningPool, xenapi: Any, make_vm: Any, tmp_path: Path
) -> None:
    """Covers uploads by Xen Orchestra, in XenServer's chunks, by the web UI, and by the CLI."""
    (library,) = (ref for ref, sr in xenapi.SR.get_all_records().items() if sr["type"] == "iso")
    iso, folder = tmp_path / "third.iso", pool.data / "iso"
    iso.write_bytes(CONTENT)
    disk, task = new_disk(xenapi, len(CONTENT), library, "first"), xenapi.task.create("mine", "")
    assert xenapi.VDI.get_missing(disk)
    assert sent_as_by_xen_orchestra(pool, vdi=disk, format="raw", task_id=task) == (200, b"")
    until(partial(has_ended, xenapi, task), what="the task ends")
    chunk = struct.pack("<QI", 0, len(CONTENT)) + CONTENT + bytes(12)
    in_chunks = new_disk(xenapi, len(CONTENT), library, "second.iso")
    assert put(pool, chunk, vdi=in_chunks, format="raw", chunked="true") == (200, b"")
    vmpool(pool, "vdi", "import", str(iso), "--sr", library)
    task = xenapi.task.create("page", "")
    query = {"name": "fourth.iso", "sr_id": library, "task_id": task}
    assert ask(pool, "PUT", "/import_file", CONTENT, **query)[0] == 200

    found = {xenapi.VDI.get_location(ref): ref for ref in xenapi.SR.get_VDIs(library)}
    uploaded = ("first.iso", "second.iso", "third.iso", "fourth.iso")
    for name in uploaded:
        assert (folder / name).read_bytes() == CONTENT
        record = xenapi.VDI.get_record(found[name])
        assert (record["missing"], int(record["virtual_size"])) == (False, len(CONTENT))
    vm = make_vm()
    drive = {"VM": vm, "VDI": disk, "userdevice": "3", "bootable": True, "mode": "RO", "type": "CD"}
    more = {"other_config": {}, "qos_algorithm_type": "", "qos_algorithm_params": {}}
    xenapi.VBD.create({**drive, "empty": False, **more})
    xenapi.VM.start(vm, False, False)
    assert refusal(xenapi.VDI.destroy, disk)[0] == "VDI_IN_USE"
    xenapi.VM.hard_shutdown(vm)
    for name in uploaded:
        xenapi.VDI.destroy(found[name])
    assert not {*uploaded} & {path.name for path in folder.iterdir()}


def sent_as_by_xen_orchestra(pool: RunningPool, *, task_id: str, **query: str) -> tuple[int, bytes]:
    """It asks for the host without a body and its task, and names that only there."""
    query["session_id"] = pool.log_in()
    connection = http.client.HTTPConnection(urlsplit(pool.server).netloc, timeout=120)
    connection.request("PUT", f"/import_raw_vdi/?{urlencode(query)}", b"")
    answer = connection.getresponse()
    assert answer.status == 302
    connection.close()
    url = f"{answer.headers['Location']}?{urlencode({**query, 'task_id': task_id})}"
    return ask_at(url, "PUT", CONTENT)
