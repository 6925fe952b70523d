"""API methods of the VIF class, and the host actions for VIF.plug and VIF.unplug.

VM.get_allowed_VIF_devices is also declared here.
"""

from dataclasses import replace
from typing import Annotated, Final

from pool_master.core.devices.operations import (
    DETACH_TIMEOUT_S,
    accept_device_operation,
    end_device_task,
    observed_domain,
)
from pool_master.core.devices.vif_locks import apply_vif_change, check_addresses, check_trunks
from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log.context import Context
from pool_master.core.rules.access.protected_settings import role_of_actor
from pool_master.core.rules.allowed.vif_operations import (
    current_vif_operations,
    vif_operation_error,
)
from pool_master.core.rules.calls import call
from pool_master.core.rules.device_addresses import hotplug_address, reserve_address
from pool_master.core.rules.device_limits import limit_of
from pool_master.core.rules.device_operations import domain_error
from pool_master.core.rules.lookup import network_of, vm_of
from pool_master.core.rules.networks.address_conflicts import (
    mac_change_error,
    nic_change_error,
    nic_conflict_error,
    static_conflict_error,
)
from pool_master.core.rules.networks.adopted_nics import adopted_model, assert_replaceable
from pool_master.core.rules.networks.mac import generated_mac, is_valid_mac
from pool_master.core.rules.networks.security_groups import (
    checked_names,
    default_groups,
    move_events,
    moved_vif,
)
from pool_master.core.rules.networks.vifs import (
    DEVICES,
    VIF_LOCK_ROLE,
    assert_hosts_are_able,
    free_devices,
    mac_events,
    nic_on,
    nic_settings_events,
    vif_network_error,
    vifs_of,
)
from pool_master.core.rules.vm_traits import Trait, operations_with
from pool_master.core.schema.datamodel import (
    STRING,
    command,
    operation,
    query,
    record_of,
    set_of,
)
from pool_master.core.state.network import Network, Vif, VifConfig
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import DeviceOperation, NicSettings
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.protocol.messages import (
    AttachNic,
    CommandFailed,
    CommandSucceeded,
    DetachNic,
    DeviceChange,
)
from shared.xenapi.enums import JobPurpose, Role, VifOperation
from shared.xenapi.errors import (
    DeviceAlreadyExists,
    InvalidDevice,
    MacInvalid,
    MacStillExists,
    OperationNotAllowed,
    OtherOperationInProgress,
    XenApiError,
)
from shared.xenapi.refs import NetworkRef, VifRef, derive, derive_ref
from shared.xenapi.virtual_hardware import MTU_DEFAULT

_CREATING_NICS: Final = (*operations_with(Trait.BOOTS), *operations_with(Trait.RESTORES))


def created_vif(context: Context) -> VifRef:
    """Return the reference of the VIF that this command creates."""
    return VifRef(derive_ref(context.command_id, "VIF"))


@call(command, role=Role.VM_ADMIN, result=created_vif)
def create(
    pool: Pool, context: Context, args: Annotated[VifConfig, record_of("VIF")]
) -> list[ev.Event]:
    """Create a new VIF instance, and return its handle.

    A running VM gets the device through VIF.plug, or at its next start. Only a pool-operator can
    create a VIF with a locking mode or `security_groups`, or add, remove or move a VIF of a VM that
    has such a VIF. A VIF without groups gets its network's `default_security_groups`.
    `device` is a number from 0 to 15. If `MAC` is empty, the address is derived deterministically
    from the VM's `other_config:mac_seed` and the device number. A malformed address is MAC_INVALID,
    and one that the VM already has is MAC_STILL_EXISTS. If the VM runs or awaits an automatic
    start, the address of another such VM in the network is OPERATION_NOT_ALLOWED.
    """
    if created_vif(context) in pool.vifs:
        return []
    # Another pool's account must not let a guest claim the addresses of this pool's machines.
    is_replicator = context.actor.role == Role.REPLICATOR
    config = with_changes(args, frame_filter_exempt=False) if is_replicator else args
    vm = vm_of(pool, config.VM)
    _assert_not_being_deleted(network_of(pool, config.network))
    # An import or a replica keeps the names of missing groups, in a VIF that is disconnected.
    names = checked_names(pool, config.security_groups, may_be_missing=config.disconnected)
    # The guests of a validation exchange frames that no rule can allow.
    is_probe = vm.job is not None and vm.job.purpose is JobPurpose.VALIDATION
    if not (names or (is_probe and role_of_actor(context.actor).includes(VIF_LOCK_ROLE))):
        names = default_groups(pool, config.network)
    config = with_changes(config, security_groups=names)
    check_addresses(config)
    check_trunks(pool, config)
    check_device(config)
    assert_hosts_are_able(pool, config)
    if any(other.config.device == config.device for other in vifs_of(pool, vm.ref)):
        raise DeviceAlreadyExists(config.device)
    mac = _resolve_mac(pool, vm, config)
    if error := nic_change_error(pool, with_changes(config, MAC=mac)):
        raise error
    return [
        nev.VifCreated(
            vif=created_vif(context),
            uuid=derive(context.command_id, "VIF"),
            config=with_changes(config, MAC=mac, MTU=config.MTU if config.MTU > 0 else MTU_DEFAULT),
            is_mac_generated=config.MAC == "",
        )
    ]


def _resolve_mac(pool: Pool, vm: Vm, config: VifConfig) -> str:
    """Return the MAC address in `config`, or a generated one if it is empty.

    Raises:
        MacInvalid, MacStillExists: the address is malformed, or another VIF of the VM has it.
    """
    seed, mac = vm.config.other_config.get("mac_seed"), config.MAC
    if mac == "" and seed is not None:
        mac = generated_mac(seed, int(config.device))
    check_mac(mac)
    for other in vifs_of(pool, vm.ref):
        if other.config.device != config.device and other.config.MAC.lower() == mac.lower():
            # Hosts find an interface in the domain by its MAC, which must be unique within the VM.
            raise MacStillExists(mac)
    return mac


@call(command, role=Role.VM_ADMIN)
def set_MAC(pool: Pool, self: Vif, value: str) -> list[ev.Event]:
    """vmpool extension: change the MAC address of an unplugged VIF, and keep its other settings.

    An empty value restores the generated address. The call checks the address as VIF.create does.
    It then fails as VIF.destroy does, or with OTHER_OPERATION_IN_PROGRESS if the VM is busy.
    """
    mac = _resolve_mac(pool, pool.vms[self.config.VM], with_changes(self.config, MAC=value))
    _assert_address_changeable(pool, self)
    if mac.lower() != self.config.MAC.lower() and (error := mac_change_error(pool, self)):
        raise error
    if error := nic_change_error(pool, with_changes(self.config, MAC=mac)):
        raise error
    return mac_events(pool, self, mac, is_generated=not value)


def _assert_address_changeable(pool: Pool, vif: Vif) -> None:
    _assert_unplugged(pool, vif)
    if (vm := pool.vms[vif.config.VM]).current_operations:
        # A start or a migration may already have sent the old address to a host.
        raise OtherOperationInProgress("VM", vm.ref, vm.current_operations)


def _assert_unplugged(pool: Pool, vif: Vif) -> None:
    if vif.currently_attached:
        raise OperationNotAllowed("VIF currently attached to a running VM")
    if current := current_vif_operations(pool, vif):
        raise OtherOperationInProgress("VIF", vif.ref, current)


def check_device(config: VifConfig) -> None:
    """Raise InvalidDevice unless the VIF's device number is in the valid range."""
    if config.device not in DEVICES:
        raise InvalidDevice(config.device)


def check_mac(mac: str) -> None:
    """Raise MacInvalid unless `mac` is a valid MAC address for a guest's interface."""
    if not is_valid_mac(mac):
        raise MacInvalid(mac)


@call(command, role=Role.VM_ADMIN)
def destroy(pool: Pool, self: Vif) -> list[ev.Event]:
    """Destroy the specified VIF instance, which must be unplugged.

    A plugged VIF is OPERATION_NOT_ALLOWED, and one of a starting VM OTHER_OPERATION_IN_PROGRESS.
    """
    _assert_unplugged(pool, self)
    vm = pool.vms[self.config.VM]
    if any(x in _CREATING_NICS for x in vm.current_operations.values()):
        # The guest would keep the NIC, but lose its filter.
        raise OtherOperationInProgress("VM", vm.ref, vm.current_operations)
    return [nev.VifDestroyed(vif=self.ref)]


@call(operation, role=Role.VM_ADMIN)
def move(pool: Pool, context: Context, self: Vif, network: Network) -> list[ev.Event]:
    """Move the specified VIF to the specified network, even while the VM is running.

    For a running guest, the move takes effect immediately, and the host must have that network
    (VM_REQUIRES_NETWORK). The network's `default_security_groups` replace those of the old network.
    """
    _validate_network(pool, self, network.ref, self.config.MAC)
    events, is_same = move_events(pool, self, network.ref), self.config.network == network.ref
    return apply_vif_change(pool, context, self, *events, is_same=is_same)


def _validate_network(pool: Pool, vif: Vif, network: NetworkRef, mac: str) -> None:
    """Raise an error unless the VIF can be in this network with `mac`, on the host of its guest."""
    _assert_not_being_deleted(network_of(pool, network))
    moved = with_changes(vif, config=with_changes(moved_vif(pool, vif.config, network), MAC=mac))
    check_trunks(pool, moved.config)
    assert_hosts_are_able(pool, moved.config)
    vm = pool.vms[vif.config.VM]
    # The VIFs of a suspended VM remain attached, but the VM has no host.
    is_on_host = vif.currently_attached and vm.resident_on in pool.hosts
    if is_on_host and (error := vif_network_error(pool, vm, moved, vm.resident_on)):
        raise error
    if conflict := nic_change_error(pool, moved.config):
        raise conflict
    if network != vif.config.network and (taken := static_conflict_error(pool, moved.config)):
        raise taken


def _assert_not_being_deleted(network: Network) -> None:
    if network.is_being_deleted:
        name = network.config.name_label
        raise OperationNotAllowed(f"the network {name} is being deleted: choose another network")


@call(operation, role=Role.VM_ADMIN, errors=("DEVICE_DETACH_TIMEOUT", "VM_PCI_BUS_FULL"))
def reconfigure(
    pool: Pool, context: Context, self: Vif, network: Network, MAC: str
) -> list[ev.Event]:
    """vmpool extension: set the network and the MAC address of a VIF, even while the VM is running.

    An empty MAC restores the generated address. For a new address, the VIF is unplugged and plugged
    again. Nothing changes unless the guest releases the device. Both values are validated before
    either is set. An adopted NIC must be virtio, e1000 or rtl8139 for that.
    """
    vm = pool.vms[self.config.VM]
    mac = _resolve_mac(pool, vm, with_changes(self.config, MAC=MAC))
    if mac.lower() == self.config.MAC.lower():
        return move(pool, context, self, network)
    _validate_network(pool, self, network.ref, mac)
    if error := mac_change_error(pool, self):
        raise error
    settings = NicSettings(network=network.ref, MAC=mac, is_mac_generated=not MAC)
    if self.currently_attached:
        assert_replaceable(pool, self, mac=mac)
        (unplugging,) = _accept_hotplug(pool, self, VifOperation.UNPLUG, context)
        return [with_changes(unplugging, replacement=settings)]
    _assert_address_changeable(pool, self)
    return [*nic_settings_events(pool, self.ref, settings), ev.TaskSucceeded(task=context.task)]


@call(operation, operation=VifOperation.PLUG, role=Role.VM_ADMIN, errors=("VM_PCI_BUS_FULL",))
def plug(pool: Pool, context: Context, self: Vif) -> list[ev.Event]:
    """Hotplug the specified VIF, dynamically attaching it to the running VM.

    After VM_PCI_BUS_FULL, the VIF is attached at the VM's next start. That error means that the
    guest has no free slot (docs/reference/virtual-hardware.md#hot-plug-slots).
    """
    accepted = _accept_hotplug(pool, self, VifOperation.PLUG, context)
    if error := nic_conflict_error(pool, self.config):
        raise error
    return [*reserve_address(pool.vms[self.config.VM], self), *accepted]


@call(
    operation, operation=VifOperation.UNPLUG, role=Role.VM_ADMIN, errors=("DEVICE_DETACH_TIMEOUT",)
)
def unplug(pool: Pool, context: Context, self: Vif) -> list[ev.Event]:
    """Hot-unplug the specified VIF, dynamically detaching it from the running VM.

    The guest must release the device.
    """
    return _accept_hotplug(pool, self, VifOperation.UNPLUG, context)


@call(
    operation, operation=VifOperation.UNPLUG, role=Role.VM_ADMIN, errors=("DEVICE_DETACH_TIMEOUT",)
)
def unplug_force(pool: Pool, context: Context, self: Vif) -> list[ev.Event]:
    """Hot-unplug the specified VIF, exactly as VIF.unplug does.

    No supported hypervisor can detach an interface that the guest does not release.
    """
    return _accept_hotplug(pool, self, VifOperation.UNPLUG, context)


def _accept_hotplug(pool: Pool, vif: Vif, kind: VifOperation, context: Context) -> list[ev.Event]:
    """Return the event that accepts VIF.plug or VIF.unplug, or raise the error that prevents it."""
    if error := vif_operation_error(pool, vif, kind):
        raise error
    vm, mac = pool.vms[vif.config.VM], vif.config.MAC.lower()
    return [accept_device_operation(vm, vif.ref, kind, context, object_class="VIF", name=mac)]


def vif_action(pool: Pool, operation: DeviceOperation) -> DeviceChange:
    """Return the host action that attaches or detaches the VIF's interface.

    The interface is also detached if the VIF no longer exists.
    """
    vif = pool.vifs.get(VifRef(operation.device))
    if vif is not None and operation.operation == VifOperation.PLUG:
        nic = nic_on(pool, vif, operation.host, model=adopted_model(pool, vif))
        return AttachNic(nic=nic, address=hotplug_address(pool, vif), limit=limit_of(vif.config))
    return DetachNic(mac=operation.name, timeout_s=DETACH_TIMEOUT_S)


def handle_vif_result(
    pool: Pool,
    operation: DeviceOperation,
    result: CommandSucceeded | CommandFailed,
    context: Context,
) -> list[ev.Event]:
    """Return the events for the host's result of a VIF operation, including the task's end.

    The VIF is marked as plugged or unplugged to match the observed domain, even if the command
    failed.
    """
    vif, observation = (
        pool.vifs.get(VifRef(operation.device)),
        observed_domain(pool, operation, result),
    )
    task_end = end_device_task(pool, operation, result)
    if vif and operation.replacement and observation and operation.name not in observation.nics:
        return [nev.VifUnplugged(vif=vif.ref), *_plug_replacement(pool, operation, vif, context)]
    if (
        vif is None
        or observation is None
        or (operation.name in observation.nics) == vif.currently_attached
    ):
        return [task_end]
    event_class = nev.VifUnplugged if vif.currently_attached else nev.VifPlugged
    return [event_class(vif=vif.ref), task_end]


def _plug_replacement(
    pool: Pool, operation: DeviceOperation, vif: Vif, context: Context
) -> list[ev.Event]:
    """Return the events that continue VIF.reconfigure after the guest has released the old NIC.

    If the new settings have become invalid meanwhile, the task fails, and the old NIC returns.
    """
    settings, vm = operation.replacement, pool.vms[operation.vm]
    assert settings is not None
    if busy := domain_error(pool, vm):
        return [ev.TaskFailed(task=operation.task, error_info=tuple(busy.description))]
    try:
        _resolve_mac(pool, vm, with_changes(vif.config, MAC=settings.MAC))
        _validate_network(
            pool, with_changes(vif, currently_attached=True), settings.network, settings.MAC
        )
    except XenApiError as error:
        own = replace(context, command_id=f"{operation.task}/undo", label="VIF.plug")
        return [
            ev.TaskFailed(task=operation.task, error_info=tuple(error.description)),
            accept_device_operation(
                vm, vif.ref, VifOperation.PLUG, own, object_class="VIF", name=operation.name
            ),
        ]
    return [
        *nic_settings_events(pool, vif.ref, settings),
        *reserve_address(vm, vif),
        ev.OperationAdvanced(task=operation.task, step=1, host=operation.host),
    ]


@call(query, returns=set_of(STRING), of="VM")
def get_allowed_VIF_devices(pool: Pool, vm: Vm) -> tuple[str, ...]:
    """Returns a list of the allowed values that a VIF device field can take.

    These are the unused device numbers from "0" to "15".
    """
    return free_devices(pool, vm.ref)
