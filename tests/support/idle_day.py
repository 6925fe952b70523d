"""A model of a day in a pool without clients, whose guests do light work.

Each guest has 4 VCPUs and 2 disks. Its load changes to a random value below 50 % about 55 times a
day, and each disk grows by 40 MiB about once an hour. The free memory of the hosts never settles.
The agent's filter for free memory and the master's decisions are the real code.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from random import Random
from typing import Final

from host_agent.core.metrics.free_memory import FreeMemory
from host_agent.shell.reports.usage_watch import REPORT_INTERVAL_S, SCANS_PER_REFRESH
from shared.protocol.messages import FreeMemoryChanged, GuestLoad, ReportBody
from shared.protocol.requests.metrics import HOST
from shared.protocol.storage import DirectoryUsage
from shared.xenapi.refs import VbdRef, VdiRef, derive, derive_ref
from tests.support.facts import GIB, MIB, a_pool, host_ref, vm_created, vm_started
from tests.support.load import inventory_with, ref_of
from tests.support.spec import Example, given
from tests.support.storage import an_sr, vbd_created, vdi_created

DAY_S: Final = 86_400
STEP_S: Final = REPORT_INTERVAL_S
VCPUS: Final = 4
MEMORY: Final = 256 * GIB
SR_BYTES_PER_VM: Final = 75 * GIB


@dataclass(slots=True)
class _Host:
    number: int
    loads: dict[str, float]  # by VM UUID
    images: dict[str, int]  # by location
    memory: FreeMemory


def _add_guest(example: Example, host: _Host, name: str) -> None:
    vm, uuid = ref_of(name), derive(name, "VM")
    example.and_given(vm_created(vm, uuid, name_label=name, VCPUs_max=VCPUS))
    host.loads[uuid] = 0.1
    for device in "01":
        vdi, vbd = (
            VdiRef(derive_ref(name + device, "VDI")),
            VbdRef(derive_ref(name + device, "VBD")),
        )
        example.and_given(vdi_created(vdi), vbd_created(vbd, vm=vm, vdi=vdi, userdevice=device))
        host.images[example.pool.vdis[vdi].location] = 0
    example.and_given(vm_started(vm, host_ref(host.number)))


def _reports(
    example: Example, host: _Host, *, step: int, used: int, random: Random
) -> Iterator[ReportBody]:
    """Let the host's guests work for one step, and yield its reports."""
    for uuid in host.loads:
        if random.random() < 55 * STEP_S / DAY_S:
            host.loads[uuid] = round(random.random() / 2, 2)
    loads = (GuestLoad(vm_uuid=x, incarnation=1, vcpus=(y,) * VCPUS) for x, y in host.loads.items())
    yield inventory_with(example, *loads, number=host.number)
    for location in host.images:
        host.images[location] += 40 * MIB * (random.random() < 24 * STEP_S / DAY_S)
    is_refresh = step % SCANS_PER_REFRESH == 0
    size = SR_BYTES_PER_VM * len(example.pool.vms)
    yield DirectoryUsage(size=size, used=used, images=host.images, is_refresh=is_refresh)
    total_kib = MEMORY / 1024
    sample = {"memory_total_kib": total_kib, "memory_free_kib": random.random() * total_kib}
    before, host.memory = host.memory, host.memory.after_sample({HOST: sample}, step * STEP_S)
    if host.memory.reported is not None and host.memory.reported != before.reported:
        yield FreeMemoryChanged(memory_free=host.memory.reported)


def events_of_a_day(hosts: int, vms: int, *, cpus: int) -> Counter[str]:
    """Return the number of events by type in the first day, in which the disks begin empty."""
    numbers, random = range(1, hosts + 1), Random(1)
    example = given(*a_pool(hosts, cpu_count=cpus, memory_total=MEMORY), *an_sr(*numbers))
    machines = [_Host(number, {}, {}, FreeMemory()) for number in numbers]
    for number in range(vms):
        _add_guest(example, machines[number % hosts], f"vm{number}")
    example.log.clear()
    for step in range(int(DAY_S / STEP_S)):
        example.after(STEP_S)
        used = sum(sum(host.images.values()) for host in machines)
        for host in machines:
            for report in _reports(example, host, step=step, used=used, random=random):
                example.when_host_reports(report, number=host.number).then_apply()
    return Counter(type(each.event).__name__ for each in example.log)
