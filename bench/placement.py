"""Measures the CPU time of placement and failover planning, without and with PCI devices.

Usage: python -m bench.placement [--size 100/5000]

Each host of the realistic pool then gets 100 PCI functions. One host in eight has released four
GPUs into a group, and on half of those hosts two protected VMs have one.
"""

import argparse
import gc
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from typing import Final

from rich.console import Console

from bench.results import BenchmarkResult, results_table
from bench.scale.pools import add_size_option, cached_pool
from host_agent.shell.simulated.machine import simulated_card
from pool_master.core.apply.transaction import Transaction
from pool_master.core.ha import planner
from pool_master.core.log import events as ev
from pool_master.core.log import pci_events as pev
from pool_master.core.rules.capacity.placement import choose_host
from pool_master.core.rules.hardware.pci import claim_devices, present_functions
from pool_master.core.state.pci import PciGroupConfig
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.settings.definitions import PCI_GROUPS
from shared.xenapi.enums import VmOperation
from shared.xenapi.errors import XenApiError
from shared.xenapi.refs import HostRef, PciGroupRef, TaskRef

ROUNDS: Final = 40
FUNCTIONS: Final = 100
GPUS: Final = 4
GROUP: Final = PciGroupRef("OpaqueRef:gpus")
_COMMANDS: Final = count()


def commit(pool: Pool, *events: ev.Event) -> None:
    """Apply events to the pool."""
    transaction = Transaction(pool, term=pool.term, now_us=pool.time_us)
    actor = ev.Actor(ev.ActorKind.MASTER, pool.master)
    transaction.record(events, actor=actor, command_id=f"bench/{next(_COMMANDS)}", cause="bench")
    transaction.commit()


def _protected_vms(pool: Pool, host: HostRef) -> list[Vm]:
    return [vm for ref in pool.residents_of(host) if planner.is_protected(vm := pool.vms[ref])]


def _least_ms(work: Callable[[], object]) -> float:
    times = []
    for _ in range(ROUNDS):
        began = time.process_time()
        work()
        times.append(time.process_time() - began)
    return 1_000 * min(times)


def measure(pool: Pool) -> dict[str, float]:
    """Return the CPU time of each decision in milliseconds, after a change of one VM."""
    hosts = list(pool.hosts)
    vm = _protected_vms(pool, hosts[1])[0]

    def layout() -> planner.Layout:
        commit(pool, ev.VmPaused(vm=vm.ref), ev.VmUnpaused(vm=vm.ref))
        planner._cached_verdict.cache_clear()
        return planner.layout_of(pool).protectable_subset()

    def place() -> None:
        with suppress(XenApiError):
            choose_host(pool, pool.vms[vm.ref], 0.5)

    decisions: dict[str, Callable[[], object]] = {
        "choose a host": place,
        "plan for 1 failure": lambda: planner.plan_exists(layout(), 1),
        "plan for 2 failures": lambda: planner.plan_exists(layout(), 2),
        "place the VMs of a failed host": lambda: layout().without_hosts(hosts[:1]).choose_hosts(),
    }
    return {name: _least_ms(work) for name, work in decisions.items()}


def add_devices(pool: Pool) -> None:
    """Add the devices, the group and its users that the module's docstring describes."""
    devices = tuple(x for bus in range(FUNCTIONS) for x in simulated_card(bus))
    commit(pool, pev.PciGroupCreated(group=GROUP, uuid="gpus", config=PciGroupConfig()))
    for number, host in enumerate(list(pool.hosts)):
        commit(pool, pev.HostPciDevicesChanged(host=host, changed=devices))
        for x in list(present_functions(pool, host).values())[: 0 if number % 8 else GPUS]:
            address = x.device.address
            commit(
                pool,
                pev.PciPassthroughSet(pci=x.ref, host=host, address=address, is_enabled=True),
                ev.FieldSet(object_class="PCI", ref=x.ref, field="PCI_group", value=GROUP),
            )
        for vm in _protected_vms(pool, host)[: 0 if number % 16 else GPUS // 2]:
            _reboot_with_device(pool, vm)


def _reboot_with_device(pool: Pool, vm: Vm) -> None:
    key, host, incarnation = PCI_GROUPS.key, vm.resident_on, vm.last_incarnation + 1
    commit(
        pool,
        ev.MapKeySet(object_class="VM", ref=vm.ref, field="other_config", key=key, value="gpus"),
    )
    accepted = ev.OperationAccepted(
        task=TaskRef(f"{vm.ref}/reboot"),
        task_uuid=vm.uuid,
        name_label="VM.hard_reboot",
        operation=VmOperation.HARD_REBOOT,
        vm=vm.ref,
        host=host,
        incarnation=incarnation,
        pci_claims=claim_devices(pool, pool.vms[vm.ref], host),
    )
    started = ev.VmStarted(vm=vm.ref, host=host, incarnation=incarnation, domid=vm.domid)
    commit(pool, accepted, started, ev.TaskSucceeded(task=accepted.task))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.placement", description=__doc__)
    add_size_option(parser)
    pool = cached_pool(parser.parse_args().size)
    gc.freeze()
    plain = measure(pool)
    add_devices(pool)
    results = [
        BenchmarkResult(name=name, value=ms, unit="ms", floor_name="no devices", floor=plain[name])
        for name, ms in measure(pool).items()
    ]
    Console().print(results_table(results))


if __name__ == "__main__":
    main()
