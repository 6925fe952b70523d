"""Builders of events and host reports for tests: pools, hosts, and VMs in every state.

References and UUIDs are derived from small numbers and names, as real ones are from command IDs.
The defaults of `inventory` match those of `host_described`, and the defaults of
`domain_observation` match those of `vm_started`, so a test specifies only the differences.
"""

from typing import Any, Final

from pool_master.core.log import events as ev
from pool_master.core.state import arguments as args
from pool_master.core.state.vm import VmConfig
from shared.hardware.host_conditions import Dependency, Failure
from shared.protocol import messages
from shared.protocol.messages import DomainObservation, DomainState, HostInventory
from shared.storage.disk_images import QCOW2_DELTA_CAPABILITY
from shared.xenapi.enums import OnCrashBehaviour, OnNormalExit, VmOperation, VmTrigger
from shared.xenapi.refs import NULL_HOST, HostRef, PoolRef, TaskRef, VmRef, derive, derive_ref

MIB: Final = 1024 * 1024
GIB: Final = 1024 * MIB
# 2024-04-20T12:00:00Z
BEGINNING_US: Final = 1_713_614_400 * 1_000_000
ALICE: Final = ev.Actor(ev.ActorKind.USER, "alice", "session-of-alice")
MASTER: Final = ev.Actor(ev.ActorKind.MASTER, "master-1")

POOL: Final = PoolRef(derive_ref("pool", "pool"))
VM: Final = VmRef(derive_ref("vm", "VM"))
VM_UUID: Final = derive("vm", "VM")
OTHER_VM: Final = VmRef(derive_ref("other", "VM"))
OTHER_VM_UUID: Final = derive("other", "VM")


def host_uuid(number: int) -> str:
    """Return the UUID of the host with this number, counted from 1."""
    return derive(f"host-{number}", "host")


def host_ref(number: int) -> HostRef:
    """Return the reference of the host with this number, counted from 1."""
    return HostRef(derive_ref(host_uuid(number), "host"))


HOST: Final = host_ref(1)
HOST_2: Final = host_ref(2)
HOST_3: Final = host_ref(3)


def task(number: int) -> TaskRef:
    """Return the task reference of an `Example`'s command with this number, counted from 1."""
    return TaskRef(derive_ref(f"c{number}", "task"))


def task_uuid(number: int) -> str:
    """Return the UUID of `task(number)`."""
    return derive(f"c{number}", "task")


# --- events


def config(**changes: Any) -> VmConfig:
    """Return the configuration of a small VM, with the fields in `changes` overridden."""
    values: dict[str, Any] = {
        "user_version": 1,
        "is_a_template": False,
        "affinity": NULL_HOST,
        "memory_static_max": 512 * MIB,
        "memory_dynamic_max": 512 * MIB,
        "memory_dynamic_min": 512 * MIB,
        "memory_static_min": 128 * MIB,
        "VCPUs_params": {},
        "VCPUs_max": 2,
        "VCPUs_at_startup": 1,
        "actions_after_shutdown": OnNormalExit.DESTROY,
        "actions_after_reboot": OnNormalExit.RESTART,
        "actions_after_crash": OnCrashBehaviour.RESTART,
        "PV_bootloader": "",
        "PV_kernel": "",
        "PV_ramdisk": "",
        "PV_args": "",
        "PV_bootloader_args": "",
        "PV_legacy_args": "",
        "HVM_boot_policy": "BIOS order",
        "HVM_boot_params": {},
        "platform": {},
        "PCI_bus": "",
        "other_config": {"mac_seed": "seed"},
        "recommendations": "",
        "name_label": "vm",
    }
    return VmConfig(**{**values, **changes})


def pool_created() -> ev.PoolCreated:
    """Return the first event of the event log."""
    return ev.PoolCreated(pool=POOL, uuid=derive("pool", "pool"), name_label="pool")


def master_elected(term: int = 1) -> ev.MasterElected:
    """Return the event that elects master-1 as the leader for `term`."""
    return ev.MasterElected(
        term=term, master="master-1", address="192.0.2.1", url="https://192.0.2.1"
    )


def host_joined(number: int) -> ev.HostJoined:
    """Return the event that adds a host, which is not yet live."""
    return ev.HostJoined(
        host=host_ref(number),
        uuid=host_uuid(number),
        name_label=f"host-{number}",
        hostname=f"h{number}",
        address=f"192.0.2.{10 + number}",
    )


def host_described(
    number: int,
    *,
    memory_total: int = 8 * GIB,
    cpu_count: int = 8,
    vendor: str = "GenuineIntel",
    capabilities: tuple[str, ...] = ("hvm",),
) -> ev.HostPropertiesChanged:
    """Return the event that records a host's description. Its defaults match `inventory`."""
    return ev.HostPropertiesChanged(
        host=host_ref(number),
        hostname=f"h{number}",
        address=f"192.0.2.{10 + number}",
        hypervisor="test",
        migrate_uri=f"test://h{number}/",
        memory_total=memory_total,
        memory_free=memory_total,
        cpu_count=cpu_count,
        cpu_info={"vendor": vendor},
        software_version={"product_version": "1.0.0"},
        capabilities=(*capabilities, QCOW2_DELTA_CAPABILITY),
    )


def live_host(number: int, **described: Any) -> list[ev.Event]:
    """Return the events for a live host, with 8 GiB of memory and 8 CPUs by default.

    `described` is passed to `host_described`.
    """
    return [
        host_joined(number),
        host_described(number, **described),
        ev.HostBecameLive(host=host_ref(number)),
    ]


def a_pool(hosts: int = 2, **described: Any) -> list[ev.Event]:
    """Return the events for a pool with a leader and `hosts` live hosts.

    `described` is passed to `host_described` for each host, for example `memory_total`.
    """
    events: list[ev.Event] = [pool_created(), master_elected()]
    for number in range(1, hosts + 1):
        events += live_host(number, **described)
    return events


def condition_began(
    host: HostRef = HOST,
    dependency: Dependency = Dependency.HYPERVISOR,
    failure: Failure = Failure.HANGS,
    subject: str = "",
) -> ev.HostConditionBegan:
    """Return the event that gives a host a condition, by default a hung libvirtd.

    `subject` is the UUID of an SR, or the name of a bridge.
    """
    return ev.HostConditionBegan(host=host, dependency=dependency, failure=failure, subject=subject)


def condition_ended(began: ev.HostConditionBegan) -> ev.HostConditionEnded:
    """Return the event that ends the condition of `began`."""
    return ev.HostConditionEnded(
        host=began.host, dependency=began.dependency, subject=began.subject
    )


def vm_created(vm: VmRef = VM, uuid: str = VM_UUID, **changes: Any) -> ev.VmCreated:
    """Return the event that creates a halted VM; `changes` override its configuration."""
    return ev.VmCreated(
        vm=vm,
        uuid=uuid,
        config=config(**changes),
        metrics=derive_ref(uuid, "VM_metrics"),
        metrics_uuid=derive(uuid, "VM_metrics"),
    )


def memory_overcommit_set(amount: int, vm: VmRef = VM) -> ev.FieldSet:
    """Return the event that allows `amount` bytes of a VM's memory to stay unreserved."""
    return ev.FieldSet(object_class="VM", ref=vm, field="memory_overcommit", value=amount)


def vm_started(
    vm: VmRef = VM, host: HostRef = HOST, incarnation: int = 1, **more: Any
) -> ev.VmStarted:
    """Return the event that starts a VM. Its defaults match `domain_observation`."""
    values = {"domid": 7, "memory_actual": 512 * MIB, "vcpus": 1, "cpu_flags": {"vendor": "x"}}
    return ev.VmStarted(vm=vm, host=host, incarnation=incarnation, **{**values, **more})


def running(vm: VmRef = VM, host: HostRef = HOST, **changes: Any) -> list[ev.Event]:
    """Return the events that create and start `VM` or `OTHER_VM`.

    `changes` override the VM's configuration.
    """
    uuid = VM_UUID if vm == VM else OTHER_VM_UUID
    return [vm_created(vm, uuid, **changes), vm_started(vm, host)]


def paused(vm: VmRef = VM, host: HostRef = HOST, **changes: Any) -> list[ev.Event]:
    """Return the events that create, start and pause a VM."""
    return [*running(vm, host, **changes), ev.VmPaused(vm=vm)]


DEFAULT_ARGUMENTS: Final[dict[VmOperation, args.VmArguments]] = {
    VmOperation.START: args.Start(),
    VmOperation.START_ON: args.Start(),
    VmOperation.SUSPEND: args.Suspend(),
    VmOperation.RESUME: args.Resume(),
    VmOperation.RESUME_ON: args.Resume(),
    VmOperation.SHUTDOWN: args.Shutdown(),
    VmOperation.POOL_MIGRATE: args.Migration(options={}),
    VmOperation.MIGRATE_SEND: args.DiskMigration(),
    VmOperation.CHANGING_VCPUS_LIVE: args.Vcpus(VCPUs_at_startup=1),
    VmOperation.CHANGING_MEMORY_LIVE: args.Memory(memory_dynamic_min=1, memory_dynamic_max=1),
    VmOperation.CHANGING_DYNAMIC_RANGE: args.Memory(memory_dynamic_min=1, memory_dynamic_max=1),
    VmOperation.SEND_SYSRQ: args.Sysrq(key="b"),
    VmOperation.SEND_TRIGGER: args.Trigger(trigger=VmTrigger.NMI),
}


def operation_accepted(
    operation: VmOperation,
    number: int = 1,
    *,
    vm: VmRef = VM,
    host: HostRef = HOST,
    incarnation: int = 1,
    destination: HostRef = NULL_HOST,
    label: str = "",
    arguments: args.VmArguments | None = None,
) -> ev.OperationAccepted:
    """Return the event that begins an operation under `task(number)`.

    `arguments` defaults to the operation's entry in DEFAULT_ARGUMENTS, if it has one.
    """
    return ev.OperationAccepted(
        task=task(number),
        task_uuid=task_uuid(number),
        name_label=label or f"VM.{operation}",
        operation=operation,
        vm=vm,
        host=host,
        incarnation=incarnation,
        destination=destination,
        arguments=arguments or DEFAULT_ARGUMENTS.get(operation),
    )


# --- host reports


def domain_observation(
    state: DomainState = DomainState.RUNNING,
    *,
    incarnation: int = 1,
    uuid: str = VM_UUID,
    domid: int = 7,
    **more: Any,
) -> DomainObservation:
    """Return a host's observation of a domain. Its defaults match `vm_started`."""
    is_alive = state in {DomainState.RUNNING, DomainState.PAUSED}
    values = {"memory_actual": 512 * MIB, "vcpus": 1, "cpu_flags": {"vendor": "x"}}
    return DomainObservation(
        vm_uuid=uuid,
        incarnation=incarnation,
        state=state,
        domid=domid if is_alive else -1,
        **{**values, **more},
    )


def inventory(
    number: int = 1,
    *domains: DomainObservation,
    memory_total: int = 8 * GIB,
    unknown_domains: tuple[str, ...] = (),
    **more: Any,
) -> HostInventory:
    """Return the inventory report of host `number`. Its defaults match `host_described`."""
    values: dict[str, Any] = {
        "hostname": f"h{number}",
        "address": f"192.0.2.{10 + number}",
        "hypervisor": "test",
        "migrate_uri": f"test://h{number}/",
        "memory_total": memory_total,
        "memory_free": memory_total,
        "cpu_count": 8,
        "cpu_info": {"vendor": "GenuineIntel"},
        "software_version": {"product_version": "1.0.0"},
    }
    more["capabilities"] = (*more.get("capabilities", ("hvm",)), QCOW2_DELTA_CAPABILITY)
    return HostInventory(domains=domains, unknown_domains=unknown_domains, **{**values, **more})


def domain_changed(
    change: messages.DomainChange, observation: DomainObservation | None = None
) -> messages.DomainChanged:
    """Return the report of a domain change that no command caused.

    By default, the domain is observed as shut off.
    """
    return messages.DomainChanged(
        change=change,
        observation=domain_observation(DomainState.SHUTOFF) if observation is None else observation,
    )
