"""Hosts send each other qcow2 deltas, and a host with release 0.2.0 is never asked for one."""

from typing import Any, Final

import pytest

from pool_master.core.rules.replica_queries import replicas_of
from pool_master.core.storage.live_disks import LIVE_SNAPSHOT_CAPABILITY
from pool_master.core.storage.transfers import DiskTransfer, decide_export, decide_import
from shared.protocol.storage import ExportDisk, ImportDisk
from shared.storage.disk_images import QCOW2_DELTA, QCOW2_DELTA_CAPABILITY, VHD, VHD_BYTES_MAX
from shared.xenapi.errors import ValueNotSupported
from shared.xenapi.refs import NULL
from tests.support.facts import GIB, HOST_2, VM, a_pool, host_described, vm_created, vm_started
from tests.support.spec import Example, given
from tests.support.storage import OTHER_VDI, VDI, a_disk, an_sr, vbd_created, vdi_created
from tests.unit.pool_master.core.protection.host_replication.steps import EVERY, THERE, go_on

REPLICATE: Final[Any] = ("VM.replicate", VM, NULL, THERE, EVERY, 0)


def update(example: Example, *numbers: int) -> Example:
    capabilities = (LIVE_SNAPSHOT_CAPABILITY, QCOW2_DELTA_CAPABILITY)
    return example.and_given(*(host_described(x, capabilities=capabilities) for x in numbers))


def two_hosts(size: int) -> Example:
    """Two hosts with release 0.2.0 and local SRs, and a VM with a disk on the first."""
    srs = (*an_sr(1), *an_sr(2, sr=THERE))
    return given(*a_pool(2), *srs, vm_created(), vdi_created(virtual_size=size), vbd_created())


def sent_formats(example: Example) -> list[str]:
    return [x.content for x in go_on(example) if isinstance(x, ExportDisk | ImportDisk)]


@pytest.mark.parametrize(("updated", "content"), [((1,), VHD), ((2,), VHD), ((1, 2), QCOW2_DELTA)])
def test_a_replica_is_sent_as_vhd_unless_both_hosts_are_updated(
    updated: tuple[int, ...], content: str
) -> None:
    example = update(two_hosts(VHD_BYTES_MAX), *updated).when_called(*REPLICATE).then_apply()
    assert sent_formats(example) == [content] * 2


@pytest.mark.parametrize(("updated", "outdated"), [(1, 2), (2, 1)])
def test_a_large_disk_is_replicated_once_the_host_in_the_refusal_is_updated(
    updated: int, outdated: int
) -> None:
    example = update(two_hosts(VHD_BYTES_MAX + 512), updated)
    refusal = example.when_called(*REPLICATE).refusal
    assert refusal is not None
    assert f"on host host-{outdated} cannot transfer; update that host" in refusal.description[1]

    example = update(example, outdated).when_called(*REPLICATE).then_apply()

    assert sent_formats(example) == [QCOW2_DELTA] * 2
    assert len(replicas_of(example.pool, example.vm())) == 1


def test_only_the_first_replica_is_written_while_it_arrives() -> None:
    example = update(two_hosts(GIB), 1, 2).and_given(vm_started())
    actions = go_on(example.when_called(*REPLICATE).then_apply())
    actions += go_on(example.after(EVERY))
    imports = [(x.is_disposable, bool(x.holds)) for x in actions if isinstance(x, ImportDisk)]
    assert imports == [(True, False), (False, True)]


def test_a_copy_into_an_existing_disk_is_staged() -> None:
    example = update(two_hosts(GIB), 1, 2).and_given(vdi_created(OTHER_VDI, SR=THERE))
    actions = go_on(example.when_called("VDI.copy", VDI, NULL, NULL, OTHER_VDI).then_apply())
    assert [x.is_disposable for x in actions if isinstance(x, ImportDisk)] == [False]


@pytest.mark.parametrize("decide", [decide_export, decide_import])
def test_a_client_transfers_a_qcow2_delta_only_through_an_updated_host(decide: Any) -> None:
    example, request = a_disk(hosts=2), DiskTransfer(vdi=VDI, content=QCOW2_DELTA)
    with pytest.raises(ValueNotSupported, match="update that host"):
        decide(example.pool, request, example.next_context("transfer"))

    update(example, 2)

    for _ in range(8):  # The host is chosen at random.
        (accepted,) = decide(example.pool, request, example.next_context("transfer"))
        assert accepted.host == HOST_2
