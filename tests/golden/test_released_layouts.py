"""The formats of 0.2.0 that no class describes, and that the golden files therefore lack.

Other tests write and read these formats with the same code, so they would not notice a change. The
values here are those of the release. Do not edit them: keep the code compatible instead.
"""

import hashlib
import zipfile
from pathlib import Path
from typing import Final
from uuid import UUID

from host_agent.core.firmware.vtpm_slots import VOLUME_SIZE, latest_record
from host_agent.shell.ports import journal
from host_agent.shell.storage.ceph_vtpms import _decrypt
from host_agent.shell.storage.vtpm_volumes import volume_name
from pool_master.core.log import hash_chain
from pool_master.shell.archive.segments import Archive
from pool_master.shell.log import backup_format, replica
from shared.messaging.topics import Topics
from shared.protocol import version
from shared.protocol.storage import StorageConfig
from vmpool.machine.config import plan
from vmpool.machine.joining import messages

RECORD: Final = bytes.fromhex(
    f"92c42d95070203c420{'00' * 32}91a56576656e74c420"
    "87315a7c83e9001a8de1a9a068638211002cbe6e45ea7216506dc956081a3e2e"
)
TPM_SLOT: Final = b"vmpool-tpm-1" + bytes.fromhex(
    "000000000000000100000000000000010000000573746174653f2c3584"
)
ENCRYPTED_TPM_STATE: Final = bytes.fromhex(
    "1a41a7a1f307561f05eb513c84cd5908534673d0b57ed0bbc57e5f3871bd0f4bbb"
)


def test_the_data_of_the_release_is_not_refused_as_that_of_an_earlier_build() -> None:
    assert hash_chain.FIRST_FORMAT == 7
    assert replica.FIRST_SCHEMA_VERSION == 4
    assert backup_format.FIRST_FORMAT == 6
    assert journal.FIRST_SCHEMA_VERSION == 3
    assert plan.FIRST_PLAN_FORMAT == 4


def test_the_tables_of_the_log_replica_change_only_with_its_schema_version() -> None:
    digest = hashlib.sha256(" ".join(replica._TABLES.split()).encode()).hexdigest()
    assert replica.SCHEMA_VERSION > 4 or digest.startswith("c3a4531d30b5ec8e")


def test_subjects_streams_and_buckets_keep_their_names() -> None:
    topics = Topics("p")
    assert (topics.log, topics.log_stream) == ("vmpool.p.log", "vmpool-p-log")
    assert (topics.event_stream, topics.leader_bucket) == ("vmpool-p-events", "vmpool-p-leader")
    assert topics.event("VM", "u", "VmPaused") == "vmpool.p.event.VM.u.VmPaused"
    assert topics.commands("h") == "vmpool.p.host.h.command"
    assert topics.reports("h") == "vmpool.p.host.h.report"
    assert topics.lease("h") == "vmpool.p.host.h.lease"
    assert topics.requests("h") == "vmpool.p.host.h.request"
    assert topics.witness("m") == "vmpool.p.master.6d.witness"
    assert topics.store("m") == "vmpool.p.master.6d.store"
    assert topics.checkpoints == "vmpool.p.checkpoints"
    assert topics.old_records == "vmpool.p.old-records"


def test_the_machines_and_clients_of_the_release_find_their_endpoints() -> None:
    assert (messages.JOIN_PATH, messages.MEMBER_PATH) == ("/v2/join", "/member")
    assert (messages.STORAGE_PATH, messages.PACKAGE_PATH) == ("/storage", "/package")
    assert version.PROTOCOL_VERSION_METHOD == "system.getProtocolVersion"


def test_a_record_of_the_release_is_read() -> None:
    record = hash_chain.unseal(RECORD)
    assert (record.schema_version, record.term, record.first_sequence) == (7, 2, 3)


def test_a_log_archive_of_the_release_is_read(tmp_path: Path) -> None:
    path = tmp_path / replica.ARCHIVE / "records-000000000001-000000000002.zip"
    assert path.parent.name == "archive"
    path.parent.mkdir()
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as file:
        file.writestr("000000000001", b"\x92\xc4\x01a\xc4\x01b")
    assert Archive(path.parent).read(after=0, limit=2) == [(1, b"a"), (2, b"b")]


def test_a_tpm_volume_of_the_release_is_read() -> None:
    assert volume_name(str(UUID(int=0))) == "tpm-00000000-0000-0000-0000-000000000000"
    assert VOLUME_SIZE == 4 << 20
    assert latest_record(bytes(2 << 20) + TPM_SLOT.ljust(2 << 20, b"\0")) == (1, 1, b"state")
    storage = StorageConfig(sr_uuid="sr", type="rbd", vtpm_key="key")
    assert _decrypt(storage, "image", ENCRYPTED_TPM_STATE) == b"state"
