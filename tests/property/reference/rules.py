"""The basis of the reference model, which follows XenAPI's reference, not vmpool's code.

For each call, the model predicts the acceptable errors and, unless the call must fail, its effects.
It uses only plain values. Where the reference leaves a choice to the pool (which host, or which of
several errors), the model allows each option and learns the choice from the response. No operation
is in progress while the model is queried.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

NULL: Final = "OpaqueRef:NULL"
HALTED, PAUSED, RUNNING, SUSPENDED = "Halted", "Paused", "Running", "Suspended"
ALIVE: Final = (RUNNING, PAUSED)
DEVICES_MAX: Final = {"VBD": 255, "VIF": 16}
# docs/api/VM.md#operations, in the words of the error.
STATES: Final[dict[str, tuple[str, ...]]] = {
    **dict.fromkeys(("start", "start_on", "clone", "copy", "provision"), (HALTED,)),
    **dict.fromkeys(("make_into_template", "changing_memory_limits", "changing_VCPUs"), (HALTED,)),
    **dict.fromkeys(("pause", "clean_shutdown", "clean_reboot"), (RUNNING,)),
    **dict.fromkeys(("suspend", "pool_migrate", "changing_VCPUs_live"), (RUNNING,)),
    **dict.fromkeys(("changing_memory_live", "send_sysrq", "send_trigger"), (RUNNING,)),
    "get_boot_record": (PAUSED, RUNNING, SUSPENDED),
    "unpause": (PAUSED,),
    "hard_shutdown": (PAUSED, RUNNING, SUSPENDED),
    "hard_reboot": (PAUSED, RUNNING),
    **dict.fromkeys(("resume", "resume_on"), (SUSPENDED,)),
    "destroy": (HALTED, SUSPENDED),
    "changing_dynamic_range": (HALTED, RUNNING),
    **dict.fromkeys(("snapshot", "revert"), (HALTED, PAUSED, RUNNING, SUSPENDED)),
}
ON_TEMPLATE: Final = (
    *("clone", "copy", "destroy", "provision"),
    *("changing_dynamic_range", "changing_memory_limits", "changing_VCPUs"),
)
UNADVERTISED: Final = (
    *("changing_memory_limits", "changing_VCPUs", "changing_memory_live"),
    *("send_sysrq", "send_trigger", "get_boot_record"),
)
ON_SNAPSHOT: Final = ("clone", "copy", "destroy", "revert", "hard_shutdown")
MOVING: Final = ("suspend", "pool_migrate")


@dataclass(kw_only=True)
class Vm:
    """A VM as clients see it."""

    power_state: str = HALTED
    host: str = NULL
    is_template: bool = False
    snapshot_of: str = ""
    memory: tuple[int, int, int, int] = (
        0,
        0,
        0,
        0,
    )  # static_min, dynamic_min, dynamic_max, static_max
    overhead: int = 0
    overcommit: int = 0
    vcpus_max: int = 1
    vcpus: int = 1
    params: dict[str, str] = field(default_factory=dict)
    blocked: dict[str, str] = field(default_factory=dict)
    is_immobile: bool = False
    disks_to_make: int = 0
    lost_disks: tuple[int, ...] = ()  # the device numbers of the disks that were destroyed


@dataclass(kw_only=True)
class Vbd:
    """A disk or drive of a VM; without a VDI it is an empty drive."""

    vm: str
    vdi: str
    number: int
    is_drive: bool = False
    writes: bool = True
    unpluggable: bool = True
    attached: bool = False


@dataclass(kw_only=True)
class Vdi:
    """A disk."""

    size: int
    read_only: bool = False  # also of a snapshot, whose field `read_only` is false
    is_a_snapshot: bool = False


@dataclass(kw_only=True)
class Vif:
    """A network interface of a VM."""

    vm: str
    network: str
    number: int
    attached: bool = False


@dataclass(kw_only=True)
class Foreseen:
    """The refusals that are right, by code and the parameters that are known; None for `effect`: one of them must come."""

    refusals: list[tuple[str, ...]] = field(default_factory=list)
    effect: Callable[[Any], None] | None = None

    def allows(self, refusal: list[str]) -> bool:
        """Whether this refusal is right."""
        return any(refusal[: len(right)] == list(right) for right in self.refusals)


def refused(*error: str) -> Foreseen:
    """It must be refused so."""
    return Foreseen(refusals=[error])


def nothing(_answer: Any) -> None:
    pass


class Rules:
    """The pool: `record` reads one object of the real one, to learn what the reference leaves open."""

    def __init__(self, record: Callable[[str, str], dict[str, Any]]) -> None:
        self.record = record
        self.hosts: dict[str, int] = {}  # their memory
        self.cpus: dict[str, int] = {}
        self.networks: dict[str, bool] = {}  # whether the hosts have it
        self.migrates = True
        self.copies_live = True  # whether the hypervisor can copy disks that a guest has
        self.vms: dict[str, Vm] = {}
        self.vdis: dict[str, Vdi] = {}
        self.vbds: dict[str, Vbd] = {}
        self.vifs: dict[str, Vif] = {}

    def foresee(self, method: str, *values: Any) -> Foreseen:
        """Return what the call may answer."""
        table: dict[str, Any] = {
            "VM": self.vms,
            "VBD": self.vbds,
            "VDI": self.vdis,
            "VIF": self.vifs,
        }
        name, _, message = method.partition(".")
        if message != "create" and values[0] not in table[name]:
            errors: list[tuple[str, ...]] = [("HANDLE_INVALID", name, values[0])]
            if message == "assert_operation_valid" and values[1] not in STATES:
                errors.append(("INVALID_VALUE",))
            return Foreseen(refusals=errors)
        found: Foreseen = getattr(self, f"{name.lower()}_{message}")(*values)
        return found

    # --- rules that several messages share

    def operation_error(  # noqa: PLR0911 - one return a case
        self, ref: str, operation: str
    ) -> tuple[str, ...]:
        """See docs/api/VM.md#assert_operation_valid."""
        vm = self.vms[ref]
        if operation in vm.blocked:
            return ("OPERATION_BLOCKED", ref, vm.blocked[operation])
        if vm.power_state not in STATES[operation]:
            expected = ", ".join(state.lower() for state in STATES[operation])
            return ("VM_BAD_POWER_STATE", ref, expected, vm.power_state.lower())
        if vm.is_template and not vm.snapshot_of and operation not in ON_TEMPLATE:
            return ("VM_IS_TEMPLATE", ref, operation)
        if vm.snapshot_of and operation not in ON_SNAPSHOT:
            return ("VM_IS_SNAPSHOT", ref, operation)
        if operation == "provision" and not vm.is_template:
            return ("PROVISION_ONLY_ALLOWED_ON_TEMPLATE",)
        if operation == "revert" and not vm.snapshot_of:
            return ("REVERT_ONLY_ALLOWED_ON_SNAPSHOT",)
        if operation in MOVING and vm.is_immobile:
            return ("VM_IS_IMMOBILE", ref)
        cannot_migrate = operation == "pool_migrate" and not self.migrates
        return ("OPERATION_NOT_ALLOWED",) if cannot_migrate else ()

    def no_such_host(self, vm: str, host: str, operation: str) -> Foreseen:
        """Of two things that are wrong either may be said."""
        errors: list[tuple[str, ...]] = [("HANDLE_INVALID", "host", host)]
        if error := self.operation_error(vm, operation):
            errors.append(error)
        return Foreseen(refusals=errors)

    def vbds_of(self, vm: str) -> list[Vbd]:
        return [vbd for vbd in self.vbds.values() if vbd.vm == vm]

    def vifs_of(self, vm: str) -> list[Vif]:
        return [vif for vif in self.vifs.values() if vif.vm == vm]

    def needs(self, vm: Vm) -> int:
        """See docs/api/host.md#compute_free_memory."""
        least = max(vm.memory[0], min(vm.memory[1], vm.memory[3]))
        return max(least, vm.memory[3] - vm.overcommit) + vm.overhead

    def devices_of(self, vm: str) -> list[Vbd | Vif]:
        return [*self.vbds_of(vm), *self.vifs_of(vm)]

    def free(self, host: str, *, without: str = "") -> int:
        there = [vm for ref, vm in self.vms.items() if vm.host == host and ref != without]
        return max(0, self.hosts[host] - sum(map(self.needs, there)))

    def holders(self, vdi: str, *, but: str = "") -> list[Vbd]:
        return [x for x in self.vbds.values() if x.vdi == vdi and x.attached and x.vm != but]

    def is_taken(self, vdi: str, *, by: str, writes: bool) -> bool:
        """Whether another VM has the disk so that this one cannot: only readers share."""
        return any(writes or other.writes for other in self.holders(vdi, but=by))

    def disk_errors(self, ref: str) -> list[tuple[str, ...]]:
        """Why a VM cannot have its disks now."""
        found: list[tuple[str, ...]] = []
        for vbd in self.vbds_of(ref):
            if vbd.vdi and vbd.writes and self.vdis[vbd.vdi].read_only:
                found.append(("VDI_READONLY", vbd.vdi))
            if vbd.vdi and self.is_taken(vbd.vdi, by=ref, writes=vbd.writes):
                found.append(("VDI_IN_USE", vbd.vdi))
        return found

    def boot_errors(self, ref: str, host: str) -> list[tuple[str, ...]]:
        """See docs/api/VM.md#assert_can_boot_here."""
        vm = self.vms[ref]
        found: list[tuple[str, ...]] = [
            ("VM_REQUIRES_NETWORK", ref, vif.network)
            for vif in self.vifs_of(ref)
            if not self.networks[vif.network]
        ]
        if self.needs(vm) > self.free(host, without=ref):
            found.append(("HOST_NOT_ENOUGH_FREE_MEMORY",))
        if vm.vcpus_max > self.cpus[host]:
            found.append(("HOST_NOT_ENOUGH_PCPUS",))
        return found

    def learn_disk(self, ref: str) -> None:
        """Take over a disk that was made with others."""
        vdi = self.record("VDI", ref)
        self.vdis[ref] = Vdi(
            size=int(vdi["virtual_size"]),
            read_only=vdi["read_only"] or vdi["is_a_snapshot"],
            is_a_snapshot=vdi["is_a_snapshot"],
        )

    def becomes(self, ref: str, power_state: str, host: str = NULL) -> None:
        """See docs/api/VM.md#power-states."""
        vm = self.vms[ref]
        vm.power_state = power_state
        vm.host = host if power_state in ALIVE else NULL
        if power_state == HALTED:
            for device in self.devices_of(ref):
                device.attached = False

    def brought_up(self, ref: str, *, is_paused: bool, host: str, operation: str) -> Foreseen:
        """Start and resume; without a host the pool chooses one."""
        if host and host not in self.hosts:
            return self.no_such_host(ref, host, operation)
        if error := self.operation_error(ref, operation):
            return refused(*error)
        is_resume = self.vms[ref].power_state == SUSPENDED
        errors = [] if is_resume else self.disk_errors(ref)
        fit = {each: self.boot_errors(ref, each) for each in ([host] if host else self.hosts)}
        if all(fit.values()):
            errors += [error for of_host in fit.values() for error in of_host]
            errors += [] if host else [("NO_HOSTS_AVAILABLE",)]
        if errors:
            return Foreseen(refusals=errors)

        def effect(_answer: Any) -> None:
            chosen = host or self.record("VM", ref)["resident_on"]
            assert not fit.get(chosen, ["no such host"]), f"{chosen} was chosen and does not do"
            self.becomes(ref, PAUSED if is_paused else RUNNING, chosen)
            if not is_resume:
                for device in self.devices_of(ref):
                    device.attached = True

        return Foreseen(effect=effect)

    def simple(
        self, ref: str, operation: str, power_state: str, *, attaches: bool = False
    ) -> Foreseen:
        """An operation that leads from one power state to another, where the VM is."""
        if error := self.operation_error(ref, operation):
            return refused(*error)
        devices = self.devices_of(ref)

        def effect(_answer: Any) -> None:
            self.becomes(ref, power_state, self.vms[ref].host)
            for device in devices if attaches else []:
                device.attached = True

        errors = self.disk_errors(ref) if attaches else []
        # An interface that came since the start may be on a network that the host lacks: open is
        # when that is noticed.
        lacks = [vif for vif in self.vifs_of(ref) if not self.networks[vif.network]]
        may: list[tuple[str, ...]] = [("VM_REQUIRES_NETWORK", ref)] if lacks and attaches else []
        return Foreseen(refusals=errors + may, effect=None if errors else effect)
