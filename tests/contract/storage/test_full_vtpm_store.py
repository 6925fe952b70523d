"""A guest can overwrite its disk on a full file system, so its TPM state must be stored too."""

import os
from pathlib import Path

import pytest

from host_agent.shell.qemu.vtpm_store import BYTES_MAX, VtpmStore
from shared.images.chains import SR_MARKER
from shared.protocol.storage import StorageConfig
from shared.xenapi.refs import derive
from tests.support.facts import VM_UUID


def fill(directory: Path) -> None:
    with (directory / "filler").open("ab", buffering=0) as file:
        file.write(bytes(os.statvfs(directory).f_bavail * os.statvfs(directory).f_frsize))
        with pytest.raises(OSError, match="No space"):
            file.write(bytes(BYTES_MAX))


@pytest.mark.parametrize("is_in_sr", [False, True])
def test_changes_are_stored_while_another_writer_takes_all_space(
    small: Path, is_in_sr: bool
) -> None:
    (small / SR_MARKER).write_text("sr")
    config = {"location": str(small)}
    sr = StorageConfig(sr_uuid="sr", type="nfs", device_config=config) if is_in_sr else None
    store, other = VtpmStore(str(small / "vtpm")), derive("other", "VM")
    for vm_uuid in (VM_UUID, other):
        store.write(vm_uuid, 1, b"no keys", sr)
    store.remove(other, sr)
    for keys in range(1, 4):
        fill(small)
        state = os.urandom(keys * 8_192)
        store.write(VM_UUID, 1, state, sr)
        assert store.latest(VM_UUID, sr) == (1, state)
    store.remove(VM_UUID, sr)
    assert list(small.glob("*tpm/*")) == []


def test_state_that_does_not_fit_is_an_error_and_leaves_the_copy(small: Path) -> None:
    store = VtpmStore(str(small))
    store.write(VM_UUID, 1, b"keys")
    fill(small)
    with pytest.raises(OSError, match="No space"):
        store.write(VM_UUID, 1, bytes(2 * BYTES_MAX))
    assert store.latest(VM_UUID) == (1, b"keys")
