"""Generates the event log of a busy pool, in which VMs are created, started and stopped."""

from collections.abc import Iterator

from pool_master.core.log import events as ev
from pool_master.core.log.codec import event_to_plain
from pool_master.core.log.events import Actor, ActorKind, RecordedEvent
from pool_master.core.log.hash_chain import GENESIS_HASH, UnsealedRecord, hash_of, seal
from pool_master.core.state.vm import VmConfig
from shared.xenapi.enums import OnCrashBehaviour, OnNormalExit, VmOperation
from shared.xenapi.refs import NULL_HOST, HostRef, PoolRef, TaskRef, VmRef, derive, derive_ref

RECORD_EVENTS = 100
ACTOR = Actor(ActorKind.USER, "root", "f9f8d0f2-0000-4000-8000-000000000000")
HOST = HostRef(derive_ref("host1", "host"))


def vm_config(name: str) -> VmConfig:
    """Return a typical VM configuration with the given name."""
    return VmConfig(
        user_version=1,
        is_a_template=False,
        affinity=NULL_HOST,
        memory_static_max=2**30,
        memory_dynamic_max=2**30,
        memory_dynamic_min=2**29,
        memory_static_min=2**28,
        VCPUs_params={},
        VCPUs_max=2,
        VCPUs_at_startup=1,
        actions_after_shutdown=OnNormalExit.DESTROY,
        actions_after_reboot=OnNormalExit.RESTART,
        actions_after_crash=OnCrashBehaviour.RESTART,
        PV_bootloader="",
        PV_kernel="/boot/vmlinuz",
        PV_ramdisk="/boot/initrd.img",
        PV_args="console=ttyS0",
        PV_bootloader_args="",
        PV_legacy_args="",
        HVM_boot_policy="",
        HVM_boot_params={},
        platform={"nx": "true"},
        PCI_bus="",
        other_config={"mac_seed": derive(name, "mac_seed")},
        recommendations="",
        name_label=name,
        name_description="generated for benchmarks",
    )


def initial_events() -> list[ev.Event]:
    """Return the events that create the pool and its host."""
    return [
        ev.PoolCreated(
            pool=PoolRef(derive_ref("pool", "pool")),
            uuid=derive("pool", "pool"),
            name_label="bench",
        ),
        ev.HostJoined(host=HOST, uuid="host1", name_label="host1"),
        ev.HostBecameLive(host=HOST),
    ]


def vm_created_event(number: int) -> ev.VmCreated:
    """Return the event that creates VM `number`."""
    identity = f"vm{number}"
    return ev.VmCreated(
        vm=VmRef(derive_ref(identity, "VM")),
        uuid=derive(identity, "VM"),
        config=vm_config(identity),
        metrics=derive_ref(identity, "VM_metrics"),
        metrics_uuid=derive(identity, "VM_metrics"),
    )


def life_cycle(number: int, cycle: int) -> list[ev.Event]:
    """Return the nine events that start and stop VM `number` as incarnation `cycle`."""
    vm = VmRef(derive_ref(f"vm{number}", "VM"))
    start, stop = (TaskRef(derive_ref(f"{number}/{cycle}", kind)) for kind in ("start", "stop"))
    return [
        _accepted_event(start, vm, VmOperation.START_ON, cycle),
        ev.VmStarted(
            vm=vm, host=HOST, incarnation=cycle, domid=cycle, memory_actual=2**30, vcpus=1
        ),
        ev.TaskSucceeded(task=start),
        ev.HostReportsRecorded(host=HOST, journal="j", sequence=2 * cycle),
        _accepted_event(stop, vm, VmOperation.HARD_SHUTDOWN, cycle),
        ev.VmHalted(vm=vm, reason="hard_shutdown"),
        ev.TaskSucceeded(task=stop),
        ev.TaskDestroyed(task=start),
        ev.TaskDestroyed(task=stop),
    ]


def _accepted_event(
    task: TaskRef, vm: VmRef, kind: VmOperation, incarnation: int
) -> ev.OperationAccepted:
    return ev.OperationAccepted(
        task=task,
        task_uuid=derive(task, "uuid"),
        name_label=f"VM.{kind}",
        operation=kind,
        vm=vm,
        host=HOST,
        incarnation=incarnation,
    )


def events(count: int, vms: int) -> Iterator[ev.Event]:
    """Yield `count` events that create a pool and `vms` VMs, and then start and stop them.

    The events that create the pool and the VMs are always yielded, even if they exceed `count`.
    """
    emitted = 0
    for event in initial_events():
        yield event
        emitted += 1
    for number in range(vms):
        yield vm_created_event(number)
        emitted += 1
    cycle = 0
    while emitted < count:
        cycle += 1
        for number in range(vms):
            for event in life_cycle(number, cycle):
                if emitted >= count:
                    return
                yield event
                emitted += 1


def records(count: int, vms: int) -> list[bytes]:
    """Return `count` generated events as sealed log records of RECORD_EVENTS events each."""
    sealed: list[bytes] = []
    batch: list[RecordedEvent] = []
    previous = GENESIS_HASH
    for sequence, event in enumerate(events(count, vms), start=1):
        batch.append(
            RecordedEvent(
                sequence,
                1,
                # One time for all events of a record, as the writer does.
                1_700_000_000_000_000 + 1_000 * (sequence // RECORD_EVENTS),
                ACTOR,
                f"c{sequence}",
                "VM.start_on",
                event,
            )
        )
        if len(batch) == RECORD_EVENTS or sequence == count:
            plain = [event_to_plain(recorded) for recorded in batch]
            data = seal(
                UnsealedRecord(
                    term=1, first_sequence=batch[0].sequence, previous_hash=previous, events=plain
                )
            )
            sealed.append(data)
            previous, batch = hash_of(data), []
    return sealed
