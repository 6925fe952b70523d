"""A start reserves memory for the metadata of large disks, if the pool can spare it."""

from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.rules.capacity.placement import committed_memory, memory_needed
from pool_master.core.vm.boot import domain_config
from shared.storage.metadata_cache import METADATA_CACHE, MIB
from tests.support.facts import (
    GIB,
    HOST,
    HOST_2,
    POOL,
    VM,
    a_pool,
    host_described,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from tests.support.storage import an_sr, vbd_created, vdi_created
from tests.unit.pool_master.core.ha.reservations import tolerating
from tests.unit.pool_master.core.ha.restarts import BEST_EFFORT, ENABLED, begun, look, memory

RESERVED: Final = {METADATA_CACHE: "771"}


def with_disk(*facts: ev.Event, disk_gib: int = 2048, **settings: Any) -> Example:
    disk = (*an_sr(1, 2), vdi_created(virtual_size=disk_gib * GIB))
    vm = vm_created(**memory(1), **settings)
    return given(*a_pool(2), *disk, vm, vbd_created(), *facts)


def small_host(number: int) -> ev.Event:
    return host_described(number, memory_total=3 * GIB // 2)


def start(example: Example) -> int:
    """Start the VM on the first host, and return the MiB that the host may use for caches."""
    example.when_called("VM.start_on", VM, HOST, False, False).then_apply()
    platform = domain_config(example.pool, example.vm(), example.operation()).platform
    return int(platform.get(METADATA_CACHE, 0))


@pytest.mark.parametrize(("disk_gib", "mib"), [(256, 0), (2048, 771), (4096, 513), (16384, 0)])
def test_the_reservation_follows_the_disk_up_to_a_limit(disk_gib: int, mib: int) -> None:
    example = with_disk(disk_gib=disk_gib)
    before = memory_needed(example.vm())
    assert start(example) == mib
    assert committed_memory(example.pool, HOST) == before + mib * MIB


@pytest.mark.parametrize("platform", [{}, RESERVED, {METADATA_CACHE: "9999999"}])
def test_each_start_renews_the_reservation(platform: dict[str, str]) -> None:
    example = with_disk(platform=platform).when_called("VM.start", VM, False, False).then_apply()
    assert example.vm().config.platform == RESERVED


def test_a_vm_starts_without_the_cache_if_its_host_cannot_provide_it() -> None:
    assert start(with_disk(small_host(1), platform=RESERVED)) == 0


@pytest.mark.parametrize("overcommits", [False, True])
def test_a_cache_never_takes_the_failover_plan(*, overcommits: bool) -> None:
    field = "ha_allow_overcommit"
    allowed = ev.FieldSet(object_class="pool", ref=POOL, field=field, value=overcommits)
    ha = (ENABLED, tolerating(1), allowed)
    assert start(with_disk(*ha, ha_restart_priority="restart")) == 771
    assert start(with_disk(*ha, small_host(2), ha_restart_priority="restart")) == 0


def test_an_update_does_not_change_the_memory_of_a_running_vm() -> None:
    large, small = (with_disk(vm_started(), disk_gib=x).pool for x in (2048, 1))
    assert committed_memory(large, HOST) == committed_memory(small, HOST)


def test_the_reservation_of_a_running_vm_cannot_change() -> None:
    example = with_disk(vm_started(), platform=RESERVED)
    assert example.when_called("VM.remove_from_platform", VM, METADATA_CACHE).refusal
    example.when_called("VM.set_platform", VM, {}).then_apply()
    assert example.vm().config.platform == RESERVED


@pytest.mark.parametrize(("facts", "platform"), [((), RESERVED), ((small_host(2),), {})])
def test_a_restart_has_a_cache_only_if_it_fits(
    facts: tuple[ev.Event, ...], platform: dict[str, str]
) -> None:
    example = with_disk(*facts, ENABLED, vm_started(), platform=RESERVED, **BEST_EFFORT)
    example.after(1_000).when_lost(HOST).then_apply()
    assert begun(look(example)) == {VM: HOST_2}
    assert example.vm().config.platform == platform


def test_the_key_of_a_halted_vm_excludes_no_host() -> None:
    example = with_disk(platform={METADATA_CACHE: "9999999"})
    assert len(example.answer("VM.get_possible_hosts", VM)) == 2
