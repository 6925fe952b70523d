"""XenAPI errors, with one class per error code.

Every error that a client can receive is one of these. Parameters are strings in XenAPI's order
(docs/api/errors.md). Any other exception is a bug, and reaches the client as INTERNAL_ERROR
without a traceback.

The code is derived from the class name, so HostOffline is HOST_OFFLINE, unless the class sets
`code`. Each docstring starts with the code and its parameters.
"""

import re
from collections.abc import Iterable, Mapping
from typing import ClassVar, Final

from shared.xenapi.enums import PowerState
from shared.xenapi.refs import TaskRef
from shared.xenapi.totp import LoginRefusal

# Longer parameters are truncated, because many of them echo client input.
PARAMETER_CHARACTERS_MAX: Final = 10_000


class XenApiError(Exception):
    """The base class of XenAPI errors. `parameters` follow the code in the ErrorDescription."""

    code: ClassVar[str] = "INTERNAL_ERROR"
    # How long a call that may wait is retried before it fails with this error.
    retry_timeout_s: ClassVar[float] = 0.0

    def __init_subclass__(cls) -> None:
        """Derive `code` from the name of a direct subclass. Deeper subclasses inherit theirs."""
        if cls.__base__ is XenApiError and "code" not in vars(cls):
            cls.code = re.sub(r"\B(?=[A-Z])", "_", cls.__name__).upper()

    def __init__(self, *parameters: str) -> None:
        self.parameters: tuple[str, ...] = tuple(
            str(parameter)[:PARAMETER_CHARACTERS_MAX] for parameter in parameters
        )
        super().__init__(self.wire_code, *self.parameters)

    @property
    def wire_code(self) -> str:
        """The code that clients receive."""
        return self.code

    @property
    def blocking_object(self) -> str:
        """The reference of the object that blocks the call: the first parameter, or "" without one.

        An asynchronous call that waits because of this error is retried when that object changes.
        """
        return self.parameters[0] if self.parameters else ""

    @property
    def description(self) -> list[str]:
        """XenAPI's ErrorDescription: the code and its parameters."""
        return [self.wire_code, *self.parameters]

    def __str__(self) -> str:
        return " ".join(self.description)


class ReportedError(XenApiError):
    """An error from a host's report or from the event log, which retains its original code."""

    code = "INTERNAL_ERROR"

    def __init__(self, code: str, *parameters: str) -> None:
        self.reported_code = code
        super().__init__(*parameters)

    @property
    def wire_code(self) -> str:
        return self.reported_code


# --- any call


class InternalError(XenApiError):
    """INTERNAL_ERROR [text]."""


class MessageMethodUnknown(XenApiError):
    """MESSAGE_METHOD_UNKNOWN [method]."""


class MessageParameterCountMismatch(XenApiError):
    """MESSAGE_PARAMETER_COUNT_MISMATCH [method, expected, received]: counts exclude the session."""

    def __init__(self, method: str, *, expected: int, received: int) -> None:
        super().__init__(method, str(expected), str(received))


class FieldTypeError(XenApiError):
    """FIELD_TYPE_ERROR [field]: a parameter or member of the wrong type."""


class InvalidValue(XenApiError):
    """INVALID_VALUE [field, value]."""

    def __init__(self, field: str, value: object) -> None:
        super().__init__(field, str(value))


class VcpuMaxNotCoresPerSocketMultiple(XenApiError):
    """VCPU_MAX_NOT_CORES_PER_SOCKET_MULTIPLE [VCPUs_max, cores-per-socket]."""

    def __init__(self, vcpus_max: int, cores: str) -> None:
        super().__init__(str(vcpus_max), cores)


class ValueNotSupported(XenApiError):
    """VALUE_NOT_SUPPORTED [field, value, reason]."""

    def __init__(self, field: str, value: object, reason: str) -> None:
        super().__init__(field, str(value), reason)


class NotImplementedInPool(XenApiError):
    """NOT_IMPLEMENTED [message]."""

    code = "NOT_IMPLEMENTED"


class HandleInvalid(XenApiError):
    """HANDLE_INVALID [class, ref]."""

    def __init__(self, class_name: str, ref: str) -> None:
        super().__init__(class_name, ref)


class UuidInvalid(XenApiError):
    """UUID_INVALID [class, uuid]."""

    def __init__(self, class_name: str, uuid: str) -> None:
        super().__init__(class_name, uuid)


class MapDuplicateKey(XenApiError):
    """MAP_DUPLICATE_KEY [class, field, ref, key]."""

    def __init__(self, class_name: str, field: str, ref: str, key: str) -> None:
        super().__init__(class_name, field, ref, key)


class UniquenessConstraintViolation(XenApiError):
    """UNIQUENESS_CONSTRAINT_VIOLATION [class, field, value]: another object has this value."""


class FeatureRestricted(XenApiError):
    """FEATURE_RESTRICTED [feature]: no host in the pool supports the feature."""


class OtherOperationInProgress(XenApiError):
    """OTHER_OPERATION_IN_PROGRESS [class, ref, operation, task].

    `operations` maps each task in progress to its operation. Several values are formatted as
    "{a,b}".
    """

    retry_timeout_s = 7_200.0

    def __init__(self, class_name: str, ref: str, operations: Mapping[TaskRef, str]) -> None:
        names, tasks = _one_or_braced(operations.values()), _one_or_braced(operations)
        super().__init__(class_name, ref, names, tasks)
        self.tasks = tuple(operations)

    @property
    def blocking_object(self) -> str:
        return self.parameters[1]


class SrHasManyImages(OtherOperationInProgress):
    """OTHER_OPERATION_IN_PROGRESS [class, ref, operation, task]: an SR is forgotten in batches."""

    def __init__(self, sr: str) -> None:
        super().__init__("SR", sr, {})


def _one_or_braced(values: Iterable[str]) -> str:
    items = list(values)
    return items[0] if len(items) == 1 else "{" + ",".join(items) + "}"


class OperationBlocked(XenApiError):
    """OPERATION_BLOCKED [ref, reason stored in the map]."""


class OperationNotAllowed(XenApiError):
    """OPERATION_NOT_ALLOWED [text]."""


class ConcurrentChange(XenApiError):
    """CONCURRENT_CHANGE [ref, field]: the field no longer has the expected value. A vmpool extension."""


class VmWouldNotStart(XenApiError):
    """VM_WOULD_NOT_START [vm, reason]: no host could start the changed VM. A vmpool extension."""


class TaskCancelled(XenApiError):
    """TASK_CANCELLED [task]."""


class InstallationInterrupted(XenApiError):
    """INSTALLATION_INTERRUPTED []: the leader changed during VM.install. A vmpool extension."""


# --- users, sessions and events


class PermissionDenied(XenApiError):
    """RBAC_PERMISSION_DENIED [permission, message]."""

    code = "RBAC_PERMISSION_DENIED"


class SessionInvalid(XenApiError):
    """SESSION_INVALID [ref]."""


class SessionAuthenticationFailed(XenApiError):
    """SESSION_AUTHENTICATION_FAILED [user, text]."""


class LoginRefused(SessionAuthenticationFailed):
    """SESSION_AUTHENTICATION_FAILED [user, text, refusal]: not for a wrong name or password."""

    def __init__(self, user: str, text: str, refusal: LoginRefusal = LoginRefusal.OTHER) -> None:
        super().__init__(user, text, refusal)


class PoolAuthEnableFailed(XenApiError):
    """POOL_AUTH_ENABLE_FAILED [host, text]."""


class SessionNotRegistered(XenApiError):
    """SESSION_NOT_REGISTERED [session]: event.next was called before event.register."""


class EventFromTokenParseFailure(XenApiError):
    """EVENT_FROM_TOKEN_PARSE_FAILURE [token]."""


class EventSubscriptionParseFailure(XenApiError):
    """EVENT_SUBSCRIPTION_PARSE_FAILURE [text]."""


class EventsLost(XenApiError):
    """EVENTS_LOST []: the client must fetch the state and register again."""


class SubjectAlreadyExists(XenApiError):
    """SUBJECT_ALREADY_EXISTS []: another subject has this identifier."""


class RoleAlreadyExists(XenApiError):
    """ROLE_ALREADY_EXISTS []: the subject already has this role."""


class RoleNotFound(XenApiError):
    """ROLE_NOT_FOUND []: no such role, or the subject does not have it."""


# --- hosts and high availability


class HostIsSlave(XenApiError):
    """HOST_IS_SLAVE [address of the leader]."""


class HostStillBooting(XenApiError):
    """HOST_STILL_BOOTING []: no leader is known yet."""


class HostIsLive(XenApiError):
    """HOST_IS_LIVE [host]: the host may still be running guests.

    For an unresponsive or impaired host, vmpool adds a parameter with advice.
    """


class HostNotLive(XenApiError):
    """HOST_NOT_LIVE []."""


class HostOffline(XenApiError):
    """HOST_OFFLINE [host]."""


class HostDisabled(XenApiError):
    """HOST_DISABLED [host]."""


class HostNotDisabled(XenApiError):
    """HOST_NOT_DISABLED []."""


class HostInUse(XenApiError):
    """HOST_IN_USE [host, class, object]: the host still has guests."""


class HostNotEnoughFreeMemory(XenApiError):
    """HOST_NOT_ENOUGH_FREE_MEMORY [needed bytes, available bytes]."""

    def __init__(self, *, needed: int, available: int) -> None:
        super().__init__(str(needed), str(available))


class HostNotEnoughPcpus(XenApiError):
    """HOST_NOT_ENOUGH_PCPUS [vcpus, pcpus]."""

    def __init__(self, *, vcpus: int, pcpus: int) -> None:
        super().__init__(str(vcpus), str(pcpus))


class HostEvacuateInProgress(XenApiError):
    """HOST_EVACUATE_IN_PROGRESS [host]."""


class HostHasResidentVms(XenApiError):
    """HOST_HAS_RESIDENT_VMS [host]."""


class CannotEvacuateHost(XenApiError):
    """CANNOT_EVACUATE_HOST [reasons]: some VMs cannot be migrated away.

    Each VM's reason is an error code and its parameters, joined by commas. The reasons are joined
    by "|".
    """

    def __init__(self, reasons: Iterable[XenApiError]) -> None:
        super().__init__("|".join(",".join(reason.description) for reason in reasons))


class CannotContactHost(XenApiError):
    """CANNOT_CONTACT_HOST [host]."""


class NoHostsAvailable(XenApiError):
    """NO_HOSTS_AVAILABLE []."""


class HaIsEnabled(XenApiError):
    """HA_IS_ENABLED []."""


class HaNotEnabled(XenApiError):
    """HA_NOT_ENABLED []."""


class HaAbortNewMaster(XenApiError):
    """HA_ABORT_NEW_MASTER [reason]: the leader has not changed."""


class HaOperationWouldBreakFailoverPlan(XenApiError):
    """HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN []: failover of protected VMs would not be assured."""


class HaConstraintViolationSrNotShared(HaOperationWouldBreakFailoverPlan):
    """HA_CONSTRAINT_VIOLATION_SR_NOT_SHARED [sr]: some hosts cannot access the SR."""

    code = "HA_CONSTRAINT_VIOLATION_SR_NOT_SHARED"


class HaConstraintViolationNetworkNotShared(HaOperationWouldBreakFailoverPlan):
    """HA_CONSTRAINT_VIOLATION_NETWORK_NOT_SHARED [network]: some hosts lack the network."""

    code = "HA_CONSTRAINT_VIOLATION_NETWORK_NOT_SHARED"


class XapiHookFailed(XenApiError):
    """XAPI_HOOK_FAILED [script, reason, output, exit code]: a hook script on the host failed."""


class XenapiMissingPlugin(XenApiError):
    """XENAPI_MISSING_PLUGIN [name]: the host has no such plugin."""


# --- VMs


class VmBadPowerState(XenApiError):
    """VM_BAD_POWER_STATE [vm, expected, actual], states in lower case, joined by ", "."""

    def __init__(self, vm: str, *, expected: Iterable[PowerState], actual: PowerState) -> None:
        super().__init__(vm, ", ".join(state.lower() for state in expected), actual.lower())


class VmIsTemplate(XenApiError):
    """VM_IS_TEMPLATE [vm, operation]."""


class VmIsSnapshot(XenApiError):
    """VM_IS_SNAPSHOT [vm, operation]."""


class VmBiosStringsAlreadySet(XenApiError):
    """VM_BIOS_STRINGS_ALREADY_SET []."""


class VmIsProtected(XenApiError):
    """VM_IS_PROTECTED [vm]: the VM is protected by high availability."""


class VmAssignedToSnapshotSchedule(XenApiError):
    """VM_ASSIGNED_TO_SNAPSHOT_SCHEDULE [vm, vmss]."""


class VmssHasVm(XenApiError):
    """VMSS_HAS_VM []."""


class ProvisionOnlyAllowedOnTemplate(XenApiError):
    """PROVISION_ONLY_ALLOWED_ON_TEMPLATE []."""


class RevertOnlyAllowedOnSnapshot(XenApiError):
    """REVERT_ONLY_ALLOWED_ON_SNAPSHOT []."""


class VmHasVusbs(XenApiError):
    """VM_HAS_VUSBS [vm]: the VM has USB devices passed through from its host."""


class VmRequiresVusb(XenApiError):
    """VM_REQUIRES_VUSB [vm, USB_group]: the host lacks the device, or passthrough is disabled."""


class TooManyVusbs(XenApiError):
    """TOO_MANY_VUSBS [number]: the VM already has the maximum number of VUSBs."""


class UsbGroupConflict(XenApiError):
    """USB_GROUP_CONFLICT [USB_group]: the group's device is already assigned to a VM."""


class UsbAlreadyAttached(XenApiError):
    """USB_ALREADY_ATTACHED [PUSB, vm]."""


class VmHasPciAttached(XenApiError):
    """VM_HAS_PCI_ATTACHED [vm]: the VM has PCI devices passed through from its host."""


class PciDeviceMissing(XenApiError):
    """PCI_DEVICE_MISSING [address, model]: the address is empty, or has different hardware."""


class PciDeviceInUse(XenApiError):
    """PCI_DEVICE_IN_USE [address, vm]: another VM has the device, or one of its IOMMU group."""


class PciDeviceUnavailable(XenApiError):
    """PCI_DEVICE_UNAVAILABLE [address, obstacle, user]: the host cannot give the device away."""


class VmRequiresPciGroup(XenApiError):
    """VM_REQUIRES_PCI_GROUP [vm, PCI_group]: the host has too few usable devices of the group."""


class VmIsImmobile(XenApiError):
    """VM_IS_IMMOBILE [vm]: the VM has nomigrate or nested-virt in `platform`, or has a VTPM."""


class VmIsUsingNestedVirt(XenApiError):
    """VM_IS_USING_NESTED_VIRT [vm]: a VM with nested virtualization must not be ballooned."""


class VmLacksFeature(XenApiError):
    """VM_LACKS_FEATURE [vm]: the guest does not support the operation."""


class VmIncompatibleWithThisHost(XenApiError):
    """VM_INCOMPATIBLE_WITH_THIS_HOST [vm, host, reason]."""


class HostImpaired(VmIncompatibleWithThisHost):
    """VM_INCOMPATIBLE_WITH_THIS_HOST [vm, host, reason]: a condition of the host affects the VM."""

    def __init__(self, vm: str, host: str, reason: str, *, cause: str) -> None:
        super().__init__(vm, host, reason)
        self.cause = cause


class VmHostIncompatibleVirtualHardwarePlatformVersion(XenApiError):
    """VM_HOST_INCOMPATIBLE_VIRTUAL_HARDWARE_PLATFORM_VERSION [host, versions, vm, version]."""

    def __init__(self, host: str, versions: Iterable[int], vm: str, version: int) -> None:
        super().__init__(host, f"[{'; '.join(map(str, versions))}]", vm, str(version))


class VmNoSuspendSr(XenApiError):
    """VM_NO_SUSPEND_SR [vm]: no SR is available for the VM's memory image."""


class VmNoCrashdumpSr(XenApiError):
    """VM_NO_CRASHDUMP_SR [vm]: no SR is available for the VM's crash dump."""


class VmHasNoSuspendVdi(XenApiError):
    """VM_HAS_NO_SUSPEND_VDI [class, vm]: the VM's memory image no longer exists."""

    def __init__(self, vm: str) -> None:
        super().__init__("VM", vm)


class VmRequiresSr(XenApiError):
    """VM_REQUIRES_SR [vm, sr]."""


class VmShutdownTimeout(XenApiError):
    """VM_SHUTDOWN_TIMEOUT [vm, seconds]."""


class VmMigrateFailed(XenApiError):
    """VM_MIGRATE_FAILED [vm, source, destination, text]."""


class VmMigrateContactRemoteServiceFailed(XenApiError):
    """VM_MIGRATE_CONTACT_REMOTE_SERVICE_FAILED []: the destination pool does not respond."""


class DuplicateVm(XenApiError):
    """DUPLICATE_VM [vm]: the VM already exists in this pool."""


class CannotResetControlDomain(XenApiError):
    """CANNOT_RESET_CONTROL_DOMAIN [vm]."""


class DomainExists(XenApiError):
    """DOMAIN_EXISTS [vm, domid]."""


class BootloaderFailed(XenApiError):
    """BOOTLOADER_FAILED [vm, text]."""


class UnknownBootloader(XenApiError):
    """UNKNOWN_BOOTLOADER [vm, name]."""


class DomainBuilderError(XenApiError):
    """DOMAIN_BUILDER_ERROR [function, code, text]."""


class FailedToStartEmulator(XenApiError):
    """FAILED_TO_START_EMULATOR [vm, name, text]."""


class MemoryConstraintViolation(XenApiError):
    """MEMORY_CONSTRAINT_VIOLATION []: static_min > static_max, or dynamic_min > dynamic_max."""


class MemoryConstraintViolationOrder(XenApiError):
    """MEMORY_CONSTRAINT_VIOLATION_ORDER []."""


class MemoryConstraintViolationMaxpin(XenApiError):
    """MEMORY_CONSTRAINT_VIOLATION_MAXPIN [reason]: both dynamic limits must equal static_max."""


class VmPciBusFull(XenApiError):
    """VM_PCI_BUS_FULL [vm]: the guest has no free PCI slot; the device is attached at the next start."""


class VmsFailedToCooperate(XenApiError):
    """VMS_FAILED_TO_COOPERATE [vm]: the guest did not change its memory usage as requested."""


class VtpmMaxAmountReached(XenApiError):
    """VTPM_MAX_AMOUNT_REACHED [amount]: the VM cannot be associated with more VTPMs."""

    def __init__(self, amount: int) -> None:
        super().__init__(str(amount))


class VmSnapshotWithQuiesceNotSupported(XenApiError):
    """VM_SNAPSHOT_WITH_QUIESCE_NOT_SUPPORTED [vm]."""


# --- devices of VMs


class DeviceAlreadyExists(XenApiError):
    """DEVICE_ALREADY_EXISTS [device]."""


class DeviceAlreadyAttached(XenApiError):
    """DEVICE_ALREADY_ATTACHED [device]."""


class DeviceAlreadyDetached(XenApiError):
    """DEVICE_ALREADY_DETACHED [device]."""


class DeviceDetachTimeout(XenApiError):
    """DEVICE_DETACH_TIMEOUT [class, device]: the guest did not release the device."""


class InvalidDevice(XenApiError):
    """INVALID_DEVICE [device]."""


# --- networks


class MacInvalid(XenApiError):
    """MAC_INVALID [mac]."""


class MacStillExists(XenApiError):
    """MAC_STILL_EXISTS [mac]: another device of the same VM has this address."""


class MacDoesNotExist(XenApiError):
    """MAC_DOES_NOT_EXIST [mac]: no unused interface of the host has this address."""


class NetworkContainsVif(XenApiError):
    """NETWORK_CONTAINS_VIF [vifs]: these VIFs are attached to running VMs."""


class NetworkContainsPif(XenApiError):
    """NETWORK_CONTAINS_PIF [pifs]."""


class BridgeNameExists(XenApiError):
    """BRIDGE_NAME_EXISTS [bridge]."""


class NetworkAlreadyConnected(XenApiError):
    """NETWORK_ALREADY_CONNECTED [host, pif]: another PIF connects the host to the network."""


class NetworkIncompatibleWithTrunks(XenApiError):
    """NETWORK_INCOMPATIBLE_WITH_TRUNKS [network]: a VLAN network carries only untagged frames."""


class VlanTagInvalid(XenApiError):
    """VLAN_TAG_INVALID [tag]: the tag is not between 0 and 4094."""


class PifVlanExists(XenApiError):
    """PIF_VLAN_EXISTS [device]: the device already has a VLAN with this tag."""


class PifVlanStillExists(XenApiError):
    """PIF_VLAN_STILL_EXISTS [pif]: this VLAN PIF still exists on top of the interface."""


class PifIsVlan(XenApiError):
    """PIF_IS_VLAN [pif]: a VLAN cannot be created on top of another VLAN."""


class CannotAddVlanToBondSlave(XenApiError):
    """CANNOT_ADD_VLAN_TO_BOND_SLAVE [pif]: create the VLAN on the bond instead."""


class PifDeviceNotFound(XenApiError):
    """PIF_DEVICE_NOT_FOUND []: no host has this interface."""


class HostHasNoManagementIp(XenApiError):
    """HOST_HAS_NO_MANAGEMENT_IP []: none of the host's PIFs has the host's address."""


class PifAlreadyBonded(XenApiError):
    """PIF_ALREADY_BONDED [pif]."""


class PifBondNeedsMoreMembers(XenApiError):
    """PIF_BOND_NEEDS_MORE_MEMBERS []."""


class PifCannotBondCrossHost(XenApiError):
    """PIF_CANNOT_BOND_CROSS_HOST []."""


class PifConfigurationError(XenApiError):
    """PIF_CONFIGURATION_ERROR [pif, text]: the host cannot configure the PIF."""


class VifInUse(XenApiError):
    """VIF_IN_USE [network, vif]: a running VM is connected to the network."""


class VmRequiresNetwork(XenApiError):
    """VM_REQUIRES_NETWORK [vm, network]: the host has no bridge for the network."""


class HostCannotAttachNetwork(XenApiError):
    """HOST_CANNOT_ATTACH_NETWORK [host, network, text]: the host cannot migrate over the network."""


class InvalidIpAddressSpecified(XenApiError):
    """INVALID_IP_ADDRESS_SPECIFIED [parameter]."""


class InvalidCidrAddressSpecified(XenApiError):
    """INVALID_CIDR_ADDRESS_SPECIFIED [parameter]."""


class VifNotInMap(XenApiError):
    """VIF_NOT_IN_MAP [vif]: a cross-pool migration has no destination network for the VIF."""


# --- storage


class SrUnknownDriver(XenApiError):
    """SR_UNKNOWN_DRIVER [type]."""


class SrOperationNotSupported(XenApiError):
    """SR_OPERATION_NOT_SUPPORTED [sr]: this SR type does not support the operation."""


class DefaultSrNotFound(XenApiError):
    """DEFAULT_SR_NOT_FOUND [sr]: the pool has no default SR."""


class SrHasPbd(XenApiError):
    """SR_HAS_PBD [sr]: a PBD is still plugged."""


class SrHasMultiplePbds(XenApiError):
    """SR_HAS_MULTIPLE_PBDS [sr]: more than one host has a PBD for the SR."""


class SrHasNoPbds(XenApiError):
    """SR_HAS_NO_PBDS [sr]: the SR is not plugged on any live host."""


class SrNotEmpty(XenApiError):
    """SR_NOT_EMPTY []: the SR still contains disks."""


class SrFull(XenApiError):
    """SR_FULL [requested bytes, available bytes]."""


class SrSuspendSpaceInsufficient(XenApiError):
    """SR_SUSPEND_SPACE_INSUFFICIENT [sr, needed bytes, available bytes]: for a memory image."""


class SrBackendFailure(XenApiError):
    """SR_BACKEND_FAILURE [status, output, reason]."""


class UnsafeImage(SrBackendFailure):
    """SR_BACKEND_FAILURE [UNSAFE_IMAGE, image, why]: the image could expose other host files."""

    status: Final = "UNSAFE_IMAGE"

    def __init__(self, image: str, why: str) -> None:
        super().__init__(self.status, image, why)


class DiskLocked(SrBackendFailure):
    """SR_BACKEND_FAILURE [DISK_LOCKED, image, why]: another process has locked the image.

    That process may be on a failed host. `image` is empty if the hypervisor does not name it.
    """

    status: Final = "DISK_LOCKED"

    def __init__(self, image: str, why: str) -> None:
        super().__init__(self.status, image, why)


class SrRolledBack(XenApiError):
    """SR_ROLLED_BACK [sr]: the SR was replaced by an older copy of itself."""


class SrBusy(SrBackendFailure):
    """SR_BACKEND_FAILURE [SR_BUSY, "", why]: the host may not write to a shared LUN at the moment."""

    status: Final = "SR_BUSY"

    def __init__(self, why: str) -> None:
        super().__init__(self.status, "", why)


class PbdExists(XenApiError):
    """PBD_EXISTS [sr, host, pbd]."""


class SrUuidExists(XenApiError):
    """SR_UUID_EXISTS [uuid]."""


class LocationNotUnique(XenApiError):
    """LOCATION_NOT_UNIQUE [sr, location]: the SR already has a disk with this location."""


class VdiInUse(XenApiError):
    """VDI_IN_USE [vdi, operation]."""


class VdiStillInUse(VdiInUse):
    """VDI_IN_USE [vdi, operation]: a client may be about to release the VDI, so calls retry."""

    retry_timeout_s = 4.0


class VdiTooSmall(XenApiError):
    """VDI_TOO_SMALL [vdi, minimum size]: the data to be copied does not fit into the VDI."""


class VdiNotInMap(XenApiError):
    """VDI_NOT_IN_MAP [vdi]: the destination host cannot access its SR, and no other is mapped."""


class VdiMissing(XenApiError):
    """VDI_MISSING [sr, vdi]."""


class VdiNotAvailable(XenApiError):
    """VDI_NOT_AVAILABLE [vdi]: a restored pool has not verified the disk's image."""


class VdiReadonly(XenApiError):
    """VDI_READONLY [vdi]."""


class VdiIoError(XenApiError):
    """VDI_IO_ERROR [reason]: the disk's content cannot be read or written, or does not fit."""


class VdiContentIdMismatch(XenApiError):
    """VDI_CONTENT_ID_MISMATCH [expected, actual]: the disks must have equal or related content."""


class VdiNoCbtMetadata(XenApiError):
    """VDI_NO_CBT_METADATA [vdi]: changed block tracking was off when the VDI was created."""


class VdiIsSharable(XenApiError):
    """VDI_IS_SHARABLE [vdi]."""


class VdiOnBootModeIncompatibleWithOperation(XenApiError):
    """VDI_ON_BOOT_MODE_INCOMPATIBLE_WITH_OPERATION []: the disk is reset at each boot."""


class VdiIncompatibleType(XenApiError):
    """VDI_INCOMPATIBLE_TYPE [vdi, type]: this VDI type does not support the operation."""


class ImportFailed(XenApiError):
    """IMPORT_ERROR [reason]: the file is invalid."""

    code = "IMPORT_ERROR"


class ImportChecksumsFailed(XenApiError):
    """IMPORT_ERROR_SOME_CHECKSUMS_FAILED []: a disk's content differs from the exported content."""

    code = "IMPORT_ERROR_SOME_CHECKSUMS_FAILED"


class VbdNotRemovableMedia(XenApiError):
    """VBD_NOT_REMOVABLE_MEDIA [vbd]: the VBD is not a drive for removable media."""


class VbdNotEmpty(XenApiError):
    """VBD_NOT_EMPTY [vbd]: the drive has a medium."""


class VbdIsEmpty(XenApiError):
    """VBD_IS_EMPTY [vbd]: the drive has no medium."""


class VbdNotUnpluggable(XenApiError):
    """VBD_NOT_UNPLUGGABLE [vbd]: its field `unpluggable` is false."""


class VbdCdsMustBeReadonly(XenApiError):
    """VBD_CDS_MUST_BE_READONLY []."""
