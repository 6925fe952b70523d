"""A VM does not get TPM state from before its last boot, unless a person accepts it."""

import os
from pathlib import Path
from typing import Any

import pytest

from host_agent.shell.libvirt.local_vtpms import LocalVtpms
from host_agent.shell.qemu.vtpm_store import (
    GENERATIONS_PER_INCARNATION,
    VtpmStateOutdatedError,
    VtpmStore,
)
from pool_master.core.log import events as ev
from pool_master.core.log.generation_events import SrRollbackDetected
from pool_master.core.log.vtpm_events import VtpmCreated
from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.state.sr_generation import SrRollback
from pool_master.core.storage.disk_configs import vtpm_read
from shared.protocol.vtpm import LOCAL_VTPM, ReadVtpm
from shared.xenapi.refs import VtpmRef
from tests.support.facts import HOST, VM, VM_UUID, a_pool, domain_observation, vm_created
from tests.support.spec import Example, given
from tests.support.storage import SR, an_sr, vbd_created, vdi_created


@pytest.fixture
def example() -> Example:
    """A halted VM that has booted twice."""
    example = given(
        *a_pool(1, capabilities=(LOCAL_VTPM,)),
        *(*an_sr(1), vm_created(), vdi_created(), vbd_created()),
        VtpmCreated(vtpm=VtpmRef("OpaqueRef:tpm"), uuid="tpm", vm=VM),
    )
    for number in (1, 2):
        example.when_called("VM.start", VM, False, False).then_apply()
        example.when_done(2 * number - 1, domain_observation(incarnation=number)).then_apply()
        example.and_given(ev.VmHalted(vm=VM, reason="test"))
    return example


@pytest.fixture
def store(tmp_path: Path) -> VtpmStore:
    """The state of the first boot."""
    store = VtpmStore(str(tmp_path))
    store.write(VM_UUID, 2 * GENERATIONS_PER_INCARNATION - 1, b"old")
    return store


def action_of(example: Example, method: str, *arguments: object) -> Any:
    example.when_called(method, VM, *arguments).then_apply()
    ((_, command),) = plan_commands(example.pool, example.vm().current_operations)
    return command.action


def start(example: Example, store: VtpmStore, directory: Path) -> bytes:
    config = action_of(example, "VM.start", False, False).config
    LocalVtpms(directory / "swtpm", store, lambda: (os.geteuid(), os.getegid())).prepare_start(
        VM_UUID,
        config.incarnation,
        has_state=config.has_vtpm_state,
        incarnation_min=config.vtpm_incarnation_min,
    )
    return store.latest(VM_UUID)[1]


def test_a_start_refuses_it(example: Example, store: VtpmStore, tmp_path: Path) -> None:
    with pytest.raises(VtpmStateOutdatedError, match=f"vm-accept-older-tpm vm={VM_UUID}"):
        start(example, store, tmp_path)


def test_a_start_takes_the_state_of_the_last_boot(
    example: Example, store: VtpmStore, tmp_path: Path
) -> None:
    store.write(VM_UUID, 2 * GENERATIONS_PER_INCARNATION, b"current")
    assert start(example, store, tmp_path) == b"current"


def test_no_copy_makes_it_current(example: Example, store: VtpmStore) -> None:
    with pytest.raises(VtpmStateOutdatedError):
        store.current(vtpm_read(example.pool, example.vm(), HOST))
    with pytest.raises(VtpmStateOutdatedError):
        store.copy(action_of(example, "VM.snapshot", "snapshot", []).vtpm)
    assert store.current(ReadVtpm(vm_uuid=VM_UUID, incarnation_min=2))[1] == b""


@pytest.mark.parametrize("call", [("VM.accept_older_tpm", VM), ("SR.accept_rollback", SR)])
def test_a_person_can_accept_it(
    example: Example, store: VtpmStore, tmp_path: Path, call: tuple[str, str]
) -> None:
    example.and_given(SrRollbackDetected(sr=SR, rollback=SrRollback(host=HOST)))
    example.when_called(*call).then_apply()
    assert store.current(vtpm_read(example.pool, example.vm(), HOST))[1] == b"old"
