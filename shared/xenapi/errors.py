"""XenAPI errors: one class per code, which formats the code's parameters.

Every error that a client may see is one of these. Parameters are strings in XenAPI's order (XenAPI reference 4.8). Any other
exception is a defect, and reaches the client as INTERNAL_ERROR without a traceback.

A class has the name of its code: HostOffline is HOST_OFFLINE. The few that are named otherwise state theirs.
"""

import re
from collections.abc import Iterable, Mapping
from typing import ClassVar, Final

from shared.xenapi.enums import PowerState
from shared.xenapi.refs import TaskRef

# Of one parameter, as many repeat what a client has sent. What is longer is cut.
PARAMETER_CHARACTERS_MAX: Final = 10_000


class XenApiError(Exception):
    """An error with its XenAPI code; `parameters` follow the code in ErrorDescription."""

    code: ClassVar[str] = "INTERNAL_ERROR"
    # For how long a call that waits is tried again before it fails with this.
    passes_within_s: ClassVar[float] = 0.0

    def __init_subclass__(cls) -> None:
        """Derive the code from the class's name, unless it states one. A special case of an error keeps its code."""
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
    def in_the_way(self) -> str:
        """The object upon whose change a call that waits is tried again."""
        return self.parameters[0] if self.parameters else ""

    @property
    def description(self) -> list[str]:
        """XenAPI's ErrorDescription: the code and its parameters."""
        return [self.wire_code, *self.parameters]

    def __str__(self) -> str:
        return " ".join(self.description)


class ReportedError(XenApiError):
    """An error that a host reported or the log contains, with its original code."""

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
    """MESSAGE_PARAMETER_COUNT_MISMATCH [method, expected, received], the session not counted."""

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
    """FEATURE_RESTRICTED [feature]: no host of the pool supports it."""


class OtherOperationInProgress(XenApiError):
    """OTHER_OPERATION_IN_PROGRESS [class, ref, operation, task]; several are written "{a,b}".

    `operations` are those in progress, by task.
    """

    passes_within_s = 7_200.0

    def __init__(self, class_name: str, ref: str, operations: Mapping[TaskRef, str]) -> None:
        names, tasks = _one_or_braced(operations.values()), _one_or_braced(operations)
        super().__init__(class_name, ref, names, tasks)
        self.tasks = tuple(operations)

    @property
    def in_the_way(self) -> str:
        return self.parameters[1]


def _one_or_braced(values: Iterable[str]) -> str:
    items = list(values)
    return items[0] if len(items) == 1 else "{" + ",".join(items) + "}"


class OperationBlocked(XenApiError):
    """OPERATION_BLOCKED [ref, reason stored in the map]."""


class OperationNotAllowed(XenApiError):
    """OPERATION_NOT_ALLOWED [text]."""


class TaskCancelled(XenApiError):
    """TASK_CANCELLED [task]."""


# --- users, sessions and events


class PermissionDenied(XenApiError):
    """RBAC_PERMISSION_DENIED [permission, message]."""

    code = "RBAC_PERMISSION_DENIED"


class SessionInvalid(XenApiError):
    """SESSION_INVALID [ref]."""


class SessionAuthenticationFailed(XenApiError):
    """SESSION_AUTHENTICATION_FAILED [user, text]."""


class PoolAuthEnableFailed(XenApiError):
    """POOL_AUTH_ENABLE_FAILED [host, text]."""


class SessionNotRegistered(XenApiError):
    """SESSION_NOT_REGISTERED [session]: event.next before event.register."""


class EventFromTokenParseFailure(XenApiError):
    """EVENT_FROM_TOKEN_PARSE_FAILURE [token]."""


class EventSubscriptionParseFailure(XenApiError):
    """EVENT_SUBSCRIPTION_PARSE_FAILURE [text]."""


class EventsLost(XenApiError):
    """EVENTS_LOST []: refetch and register again."""


class SubjectAlreadyExists(XenApiError):
    """SUBJECT_ALREADY_EXISTS []: a subject has this identifier."""


class RoleAlreadyExists(XenApiError):
    """ROLE_ALREADY_EXISTS []: the subject has this role."""


class RoleNotFound(XenApiError):
    """ROLE_NOT_FOUND []: no such role, or the subject does not have it."""


# --- hosts and high availability


class HostIsSlave(XenApiError):
    """HOST_IS_SLAVE [address of the leader]."""


class HostStillBooting(XenApiError):
    """HOST_STILL_BOOTING []: no leader is known yet."""


class HostIsLive(XenApiError):
    """HOST_IS_LIVE [host]: the host may still run guests. vmpool adds what to do about one that does not respond."""


class HostNotLive(XenApiError):
    """HOST_NOT_LIVE []."""


class HostOffline(XenApiError):
    """HOST_OFFLINE [host]."""


class HostDisabled(XenApiError):
    """HOST_DISABLED [host]."""


class HostNotDisabled(XenApiError):
    """HOST_NOT_DISABLED []."""


class HostInUse(XenApiError):
    """HOST_IN_USE [host, class, object]: it still has guests."""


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
    """CANNOT_EVACUATE_HOST [reasons]: why each VM cannot leave: code and parameters joined by commas, VMs by bars."""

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
    """HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN []: a host failure would then cost protected VMs."""


class HaConstraintViolationSrNotShared(XenApiError):
    """HA_CONSTRAINT_VIOLATION_SR_NOT_SHARED [sr]: some hosts do not reach it."""


class HaConstraintViolationNetworkNotShared(XenApiError):
    """HA_CONSTRAINT_VIOLATION_NETWORK_NOT_SHARED [network]: some hosts do not have it."""


class XapiHookFailed(XenApiError):
    """XAPI_HOOK_FAILED [script, reason, output, exit code]: a script of the host's administrator has failed."""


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
    """VM_IS_PROTECTED [vm]: high availability keeps it running."""


class VmAssignedToSnapshotSchedule(XenApiError):
    """VM_ASSIGNED_TO_SNAPSHOT_SCHEDULE [vm, vmss]."""


class VmssHasVm(XenApiError):
    """VMSS_HAS_VM []."""


class ProvisionOnlyAllowedOnTemplate(XenApiError):
    """PROVISION_ONLY_ALLOWED_ON_TEMPLATE []."""


class RevertOnlyAllowedOnSnapshot(XenApiError):
    """REVERT_ONLY_ALLOWED_ON_SNAPSHOT []."""


class VmHasVusbs(XenApiError):
    """VM_HAS_VUSBS [vm]: it has USB devices of its host."""


class VmRequiresVusb(XenApiError):
    """VM_REQUIRES_VUSB [vm, USB_group]: the host has no such device, or does not give it to VMs."""


class TooManyVusbs(XenApiError):
    """TOO_MANY_VUSBS [number]: a VM can have so many."""


class UsbGroupConflict(XenApiError):
    """USB_GROUP_CONFLICT [USB_group]: a VM has its device already."""


class UsbAlreadyAttached(XenApiError):
    """USB_ALREADY_ATTACHED [PUSB, vm]."""


class VmIsImmobile(XenApiError):
    """VM_IS_IMMOBILE [vm]: its platform map has nomigrate or nested-virt, or it has a VTPM."""


class VmIsUsingNestedVirt(XenApiError):
    """VM_IS_USING_NESTED_VIRT [vm]: it runs guests of its own, so ballooning must not take its memory."""


class VmLacksFeature(XenApiError):
    """VM_LACKS_FEATURE [vm]: the guest does not support it (XenAPI reference 1.0.2)."""


class VmIncompatibleWithThisHost(XenApiError):
    """VM_INCOMPATIBLE_WITH_THIS_HOST [vm, host, reason]."""


class VmHostIncompatibleVirtualHardwarePlatformVersion(XenApiError):
    """VM_HOST_INCOMPATIBLE_VIRTUAL_HARDWARE_PLATFORM_VERSION [host, its versions, vm, the VM's version]."""

    def __init__(self, host: str, versions: Iterable[int], vm: str, version: int) -> None:
        super().__init__(host, f"[{'; '.join(map(str, versions))}]", vm, str(version))


class VmNoSuspendSr(XenApiError):
    """VM_NO_SUSPEND_SR [vm]: there is no SR for its memory image."""


class VmNoCrashdumpSr(XenApiError):
    """VM_NO_CRASHDUMP_SR [vm]: there is no SR for a dump of its memory."""


class VmHasNoSuspendVdi(XenApiError):
    """VM_HAS_NO_SUSPEND_VDI [class, vm]: its memory image does not exist any more."""

    def __init__(self, vm: str) -> None:
        super().__init__("VM", vm)


class VmRequiresSr(XenApiError):
    """VM_REQUIRES_SR [vm, sr]."""


class VmShutdownTimeout(XenApiError):
    """VM_SHUTDOWN_TIMEOUT [vm, seconds]."""


class VmMigrateFailed(XenApiError):
    """VM_MIGRATE_FAILED [vm, source, destination, text]."""


class VmMigrateContactRemoteServiceFailed(XenApiError):
    """VM_MIGRATE_CONTACT_REMOTE_SERVICE_FAILED []: the pool to which the VM is to migrate does not answer."""


class DuplicateVm(XenApiError):
    """DUPLICATE_VM [vm]: the pool has this VM already."""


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
    """MEMORY_CONSTRAINT_VIOLATION []: not static_min <= static_max, or not dynamic_min <= dynamic_max."""


class MemoryConstraintViolationOrder(XenApiError):
    """MEMORY_CONSTRAINT_VIOLATION_ORDER []."""


class MemoryConstraintViolationMaxpin(XenApiError):
    """MEMORY_CONSTRAINT_VIOLATION_MAXPIN [reason]: the dynamic bounds must be those of static_max."""


class VmsFailedToCooperate(XenApiError):
    """VMS_FAILED_TO_COOPERATE [vm]: its guest has not changed its memory usage as requested."""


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
    """DEVICE_DETACH_TIMEOUT [class, device]: the guest has not released it."""


class InvalidDevice(XenApiError):
    """INVALID_DEVICE [device]."""


# --- networks


class MacInvalid(XenApiError):
    """MAC_INVALID [mac]."""


class MacStillExists(XenApiError):
    """MAC_STILL_EXISTS [mac]: another device of the same VM has it."""


class MacDoesNotExist(XenApiError):
    """MAC_DOES_NOT_EXIST [mac]: no free interface of the host has it."""


class NetworkContainsVif(XenApiError):
    """NETWORK_CONTAINS_VIF [vifs]: they are attached to running VMs."""


class NetworkContainsPif(XenApiError):
    """NETWORK_CONTAINS_PIF [pifs]."""


class BridgeNameExists(XenApiError):
    """BRIDGE_NAME_EXISTS [bridge]."""


class NetworkAlreadyConnected(XenApiError):
    """NETWORK_ALREADY_CONNECTED [host, pif]: the host has it by another interface."""


class NetworkIncompatibleWithTrunks(XenApiError):
    """NETWORK_INCOMPATIBLE_WITH_TRUNKS [network]: it is a VLAN, so that its frames have no tags."""


class VlanTagInvalid(XenApiError):
    """VLAN_TAG_INVALID [tag]: it is not from 0 to 4094."""


class PifVlanExists(XenApiError):
    """PIF_VLAN_EXISTS [device]: it has a VLAN with this tag."""


class PifVlanStillExists(XenApiError):
    """PIF_VLAN_STILL_EXISTS [pif]: this one is a VLAN on it."""


class PifIsVlan(XenApiError):
    """PIF_IS_VLAN [pif]: a VLAN cannot be on another."""


class CannotAddVlanToBondSlave(XenApiError):
    """CANNOT_ADD_VLAN_TO_BOND_SLAVE [pif]: the bond could carry it."""


class PifDeviceNotFound(XenApiError):
    """PIF_DEVICE_NOT_FOUND []: no host has this interface."""


class PifAlreadyBonded(XenApiError):
    """PIF_ALREADY_BONDED [pif]."""


class PifBondNeedsMoreMembers(XenApiError):
    """PIF_BOND_NEEDS_MORE_MEMBERS []."""


class PifCannotBondCrossHost(XenApiError):
    """PIF_CANNOT_BOND_CROSS_HOST []."""


class PifConfigurationError(XenApiError):
    """PIF_CONFIGURATION_ERROR [pif, text]: its host cannot set it up."""


class VifInUse(XenApiError):
    """VIF_IN_USE [network, vif]: a running VM is connected."""


class VmRequiresNetwork(XenApiError):
    """VM_REQUIRES_NETWORK [vm, network]: the host has no bridge for it."""


class InvalidIpAddressSpecified(XenApiError):
    """INVALID_IP_ADDRESS_SPECIFIED [parameter]."""


class InvalidCidrAddressSpecified(XenApiError):
    """INVALID_CIDR_ADDRESS_SPECIFIED [parameter]."""


class VifNotInMap(XenApiError):
    """VIF_NOT_IN_MAP [vif]: its VM migrates to another pool, of which no network is named for it."""


# --- storage


class SrUnknownDriver(XenApiError):
    """SR_UNKNOWN_DRIVER [type]."""


class SrOperationNotSupported(XenApiError):
    """SR_OPERATION_NOT_SUPPORTED [sr]: SRs of this type cannot do that."""


class DefaultSrNotFound(XenApiError):
    """DEFAULT_SR_NOT_FOUND [sr]: no SR is the pool's default."""


class SrHasPbd(XenApiError):
    """SR_HAS_PBD [sr]: a PBD is still plugged."""


class SrHasMultiplePbds(XenApiError):
    """SR_HAS_MULTIPLE_PBDS [sr]: more than one host has a PBD for it."""


class SrHasNoPbds(XenApiError):
    """SR_HAS_NO_PBDS [sr]: no live host has it plugged."""


class SrNotEmpty(XenApiError):
    """SR_NOT_EMPTY []: it still has disks."""


class SrFull(XenApiError):
    """SR_FULL [requested bytes, bytes there are]."""


class SrSuspendSpaceInsufficient(XenApiError):
    """SR_SUSPEND_SPACE_INSUFFICIENT [sr, bytes needed, bytes available]: for a memory image."""


class SrBackendFailure(XenApiError):
    """SR_BACKEND_FAILURE [status, output, what went wrong]."""


class UnsafeImage(SrBackendFailure):
    """SR_BACKEND_FAILURE [UNSAFE_IMAGE, image, why]: to open it could open another file of the host, so that is refused."""

    status: Final = "UNSAFE_IMAGE"

    def __init__(self, image: str, why: str) -> None:
        super().__init__(self.status, image, why)


class DiskLocked(SrBackendFailure):
    """SR_BACKEND_FAILURE [DISK_LOCKED, image, why]: another process has locked the image, possibly on a failed host.

    `image` is empty if the hypervisor does not name it.
    """

    status: Final = "DISK_LOCKED"

    def __init__(self, image: str, why: str) -> None:
        super().__init__(self.status, image, why)


class PbdExists(XenApiError):
    """PBD_EXISTS [sr, host, pbd]."""


class SrUuidExists(XenApiError):
    """SR_UUID_EXISTS [uuid]."""


class LocationNotUnique(XenApiError):
    """LOCATION_NOT_UNIQUE [sr, location]: the SR already has a disk with this location."""


class VdiInUse(XenApiError):
    """VDI_IN_USE [vdi, operation]."""


class VdiStillInUse(VdiInUse):
    """VDI_IN_USE [vdi, operation]: by what a client may be about to remove."""

    passes_within_s = 4.0


class VdiTooSmall(XenApiError):
    """VDI_TOO_SMALL [vdi, least size]: what is to be copied into it needs more."""


class VdiNotInMap(XenApiError):
    """VDI_NOT_IN_MAP [vdi]: its VM's next host does not reach its SR, and no other SR is named for it."""


class VdiMissing(XenApiError):
    """VDI_MISSING [sr, vdi]."""


class VdiReadonly(XenApiError):
    """VDI_READONLY [vdi]."""


class VdiIoError(XenApiError):
    """VDI_IO_ERROR [what went wrong]: the content of a disk cannot be read or written, or does not fit."""


class VdiContentIdMismatch(XenApiError):
    """VDI_CONTENT_ID_MISMATCH [wanted, there]: the operation needs disks with the same, or related, content."""


class VdiNoCbtMetadata(XenApiError):
    """VDI_NO_CBT_METADATA [vdi]: changed block tracking was not enabled when it was made."""


class VdiIsSharable(XenApiError):
    """VDI_IS_SHARABLE [vdi]."""


class VdiOnBootModeIncompatibleWithOperation(XenApiError):
    """VDI_ON_BOOT_MODE_INCOMPATIBLE_WITH_OPERATION []: the disk is reset at each boot."""


class VdiIncompatibleType(XenApiError):
    """VDI_INCOMPATIBLE_TYPE [vdi, type]: a disk of this type does not have it."""


class ImportFailed(XenApiError):
    """IMPORT_ERROR [what is wrong with the file]."""

    code = "IMPORT_ERROR"


class ImportChecksumsFailed(XenApiError):
    """IMPORT_ERROR_SOME_CHECKSUMS_FAILED []: the content of a disk is not what was exported."""

    code = "IMPORT_ERROR_SOME_CHECKSUMS_FAILED"


class VbdNotRemovableMedia(XenApiError):
    """VBD_NOT_REMOVABLE_MEDIA [vbd]: only drives have media."""


class VbdNotEmpty(XenApiError):
    """VBD_NOT_EMPTY [vbd]: the drive has a medium."""


class VbdIsEmpty(XenApiError):
    """VBD_IS_EMPTY [vbd]: the drive has no medium."""


class VbdNotUnpluggable(XenApiError):
    """VBD_NOT_UNPLUGGABLE [vbd]: its field `unpluggable` is false."""


class VbdCdsMustBeReadonly(XenApiError):
    """VBD_CDS_MUST_BE_READONLY []."""
