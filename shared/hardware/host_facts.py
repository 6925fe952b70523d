"""How a host runs and protects its guests: its accelerator, confinement and kernel watchdog.

The agent reports these facts as the string maps `host.virtualization` and `host.kernel_watchdog`.
Decisions read the enums. The texts for `doctor`, alerts and reports are derived here.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, Self

DETAIL_CHARACTERS_MAX: Final = 300
KVM: Final = "kvm"
TCG: Final = "tcg"
UNCONFINED: Final = "none"


class AcceleratorReason(StrEnum):
    """Why a host uses its accelerator."""

    # The hypervisor is not QEMU, or the host has not reported yet.
    UNKNOWN = "unknown"
    CONFIGURED = "configured"
    # KVM is in use.
    VERIFIED = "verified"
    UNVERIFIED = "unverified"
    # Emulation is in use.
    NO_CPU_SUPPORT = "no_cpu_support"
    NO_DEVICE = "no_device"
    PROBE_FAILED = "probe_failed"


_ACCELERATOR_CAUSES: Final = {
    AcceleratorReason.CONFIGURED: "`accelerator` is set in the agent's configuration",
    AcceleratorReason.UNVERIFIED: "a probe guest has not booted with it yet",
    AcceleratorReason.NO_CPU_SUPPORT: "the CPU offers neither Intel VT-x nor AMD-V",
    AcceleratorReason.NO_DEVICE: "the kernel's KVM device is not usable",
    AcceleratorReason.PROBE_FAILED: "a probe guest fails under KVM",
}
_ACCELERATOR_REMEDIES: Final = {
    AcceleratorReason.CONFIGURED: "remove `accelerator` from agent.toml, and restart vmpool-agent",
    AcceleratorReason.UNVERIFIED: "the agent repeats the probe; if no guest boots on this host, "
    'set accelerator = "tcg" in agent.toml',
    AcceleratorReason.NO_CPU_SUPPORT: "enable virtualization in the machine's firmware, or nested "
    "virtualization if the machine is a VM",
    AcceleratorReason.NO_DEVICE: "enable virtualization in the machine's firmware, run `modprobe "
    "kvm_intel` or `modprobe kvm_amd`, and allow the agent's user to open /dev/kvm",
    AcceleratorReason.PROBE_FAILED: "stop other hypervisors on the machine, and check `dmesg` for "
    "messages of KVM",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Virtualization:
    """The content of `host.virtualization`. It applies to guests that start from now on.

    Attributes:
        accelerator: KVM or TCG; "" if the hypervisor is not QEMU.
        detail: the error message behind `reason`, if there is one.
        confinement: libvirt's security model: "apparmor", "selinux" or UNCONFINED; "" if the
            hypervisor is not QEMU.
    """

    accelerator: str = ""
    reason: AcceleratorReason = AcceleratorReason.UNKNOWN
    detail: str = ""
    confinement: str = ""

    @classmethod
    def from_map(cls, values: Mapping[str, str]) -> Self:
        """Parse the map of a host's record. Missing keys and unknown reasons get the defaults."""
        reasons = {each.value: each for each in AcceleratorReason}
        return cls(
            accelerator=values.get("accelerator", ""),
            reason=reasons.get(values.get("reason", ""), AcceleratorReason.UNKNOWN),
            detail=values.get("detail", ""),
            confinement=values.get("confinement", ""),
        )

    def to_map(self) -> dict[str, str]:
        """Return the map for a host's record, without empty values."""
        if not self.accelerator:
            return {}
        return _compact(
            accelerator=self.accelerator,
            reason=self.reason.value,
            detail=self.detail,
            confinement=self.confinement,
        )

    @property
    def lacks_kvm(self) -> bool:
        """Whether the host emulates because KVM does not work, and not by configuration."""
        return self.accelerator == TCG and self.reason is not AcceleratorReason.CONFIGURED

    @property
    def cause(self) -> str:
        """The reason as a clause; "" if KVM is verified or the reason is unknown."""
        return _with_detail(_ACCELERATOR_CAUSES.get(self.reason, ""), self.detail)

    @property
    def summary(self) -> str:
        """The accelerator and the reason for it, as a clause; "" if there is no accelerator."""
        if self.accelerator == TCG:
            return f"no KVM, so guests run ten times slower: {self.cause}"
        if self.reason is AcceleratorReason.UNVERIFIED:
            return f"guests use KVM, but {self.cause}"
        return "guests use KVM" if self.accelerator else ""

    @property
    def remedy(self) -> str:
        """The advice for an administrator; "" if nothing needs to be done."""
        is_fine = self.accelerator == KVM and self.reason is not AcceleratorReason.UNVERIFIED
        return "" if is_fine else _ACCELERATOR_REMEDIES.get(self.reason, "")


class WatchdogState(StrEnum):
    """Which kernel watchdog resets a host that cannot stop its guests, or why none does."""

    # The host has not reported yet, or its agent is still selecting a device.
    UNKNOWN = "unknown"
    # The watchdog process feeds the device, only while the guests can still be fenced in time.
    HARDWARE = "hardware"
    SOFTDOG = "softdog"
    # systemd feeds the only usable device, regardless of the host's lease.
    SYSTEMD = "systemd"
    UNAVAILABLE = "unavailable"
    HA_OFF = "ha_off"
    DISABLED = "disabled"
    # The agent is not the system service of its machine: a container, a lab or a trial pool.
    SHARED_MACHINE = "shared_machine"


_WATCHDOG_SUMMARIES: Final = {
    WatchdogState.UNKNOWN: "not reported yet",
    WatchdogState.HARDWARE: "hardware watchdog",
    WatchdogState.SOFTDOG: "softdog, which cannot reset a kernel that has stopped completely",
    WatchdogState.SYSTEMD: "only systemd's, which resets a hung machine, but does not ensure that "
    "its guests stop before they fail over",
    WatchdogState.UNAVAILABLE: "none, because no device is usable",
    WatchdogState.HA_OFF: "not armed while high availability is off or paused",
    WatchdogState.DISABLED: "none, because the agent's configuration disables it",
    WatchdogState.SHARED_MACHINE: "none, because the agent runs in a container, in a lab or "
    "without systemd",
}
_WATCHDOG_REMEDIES: Final = {
    WatchdogState.SYSTEMD: "remove RuntimeWatchdogSec from /etc/systemd/system.conf and run "
    "`systemctl daemon-reexec`, or configure a fence agent",
    WatchdogState.UNAVAILABLE: "load the driver of the machine's watchdog, or install a kernel "
    "with the module softdog",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class KernelWatchdog:
    """The content of `host.kernel_watchdog`.

    Attributes:
        device: the path of the device that the watchdog process feeds, or "".
        driver: the name under which the driver of `device` identifies itself, or "".
        detail: why other devices are not used.
    """

    state: WatchdogState = WatchdogState.UNKNOWN
    device: str = ""
    driver: str = ""
    detail: str = ""

    @classmethod
    def from_map(cls, values: Mapping[str, str]) -> Self:
        """Parse the map of a host's record. Missing keys and unknown states get the defaults."""
        states = {each.value: each for each in WatchdogState}
        return cls(
            state=states.get(values.get("state", ""), WatchdogState.UNKNOWN),
            device=values.get("device", ""),
            driver=values.get("driver", ""),
            detail=values.get("detail", ""),
        )

    def to_map(self) -> dict[str, str]:
        """Return the map for a host's record, without empty values."""
        if self.state is WatchdogState.UNKNOWN:
            return {}
        return _compact(
            state=self.state.value, device=self.device, driver=self.driver, detail=self.detail
        )

    @property
    def is_armed(self) -> bool:
        """Whether a device resets the host if its guests are not stopped in time."""
        return self.state in (WatchdogState.HARDWARE, WatchdogState.SOFTDOG)

    @property
    def summary(self) -> str:
        """The text that follows "kernel watchdog: "."""
        driver = self.driver if self.state is WatchdogState.HARDWARE else ""
        text = f"{_WATCHDOG_SUMMARIES[self.state]} {driver}".strip()
        return _with_detail(text, self.detail)

    @property
    def remedy(self) -> str:
        """The advice for a host that should have a kernel watchdog but has none; otherwise ""."""
        return _WATCHDOG_REMEDIES.get(self.state, "")


def _compact(**values: str) -> dict[str, str]:
    return {key: value[:DETAIL_CHARACTERS_MAX] for key, value in values.items() if value}


def _with_detail(text: str, detail: str) -> str:
    return f"{text} ({detail})" if detail else text
