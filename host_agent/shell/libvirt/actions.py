"""Tunes a running domain's VCPUs, memory, scheduling and rate limits, signals it, and wakes it.

The functions block. `LibvirtConnection` calls them with a libvirt domain object, and translates
libvirt's errors. The numeric constants are part of libvirt's ABI.
"""

import time
from typing import Any, Final

import libvirt

from host_agent.core.domains.device_limits import changed_limits, drive_parameters, nic_parameters
from host_agent.core.domains.scheduling import (
    CAP_PERIOD_US,
    cpu_map,
    int_parameter,
    quota_of,
    shares_of,
)
from host_agent.core.domains.xml import DomainEmulation
from host_agent.shell.libvirt.hotplug import grow
from host_agent.shell.libvirt.process import run_qmp
from shared.protocol.devices import DeviceLimits
from shared.protocol.hotplug import GrowDomain
from shared.protocol.messages import (
    DomainSignal,
    DomainTuning,
    SendSysrq,
    SetDeviceLimits,
    SetDomainMemory,
    SetDomainScheduler,
    SetDomainVcpus,
)
from shared.xenapi.enums import VmTrigger
from shared.xenapi.errors import OperationNotAllowed, ValueNotSupported

_LIVE: Final = 1
_LINUX_KEYCODES: Final = 0
_KEY_PRESS_MS: Final = 50
_ACPI_POWER_BUTTON: Final = 1
_SUSPEND_TO_MEMORY: Final = 0
# A guest misses events such as an unplug request until it has resumed its drivers.
WAKE_DURATION_S: Final = 2.0

# Linux's input event codes.
_LEFT_ALT: Final = 56
_SYSRQ: Final = 99
_KEY_ROWS: Final = (("1234567890", 2), ("qwertyuiop", 16), ("asdfghjkl", 30), ("zxcvbnm", 44))
KEYCODES: Final = {key: first + index for row, first in _KEY_ROWS for index, key in enumerate(row)}


def tune(domain: Any, tuning: DomainTuning, emulation: DomainEmulation) -> None:
    """Set the VCPU count, memory, memory target, scheduler parameters or rate limits of a domain.

    Raises:
        OperationNotAllowed: the host's scheduler does not support one of the parameters, or the
            domain has no headroom.
    """
    match tuning:
        case SetDomainVcpus(vcpus=vcpus):
            domain.setVcpusFlags(vcpus, _LIVE)
        case SetDomainMemory(target=target):
            domain.setMemoryFlags(target // 1024, _LIVE)
        case SetDomainScheduler(params=params):
            _set_scheduler(domain, params, emulation)
        case GrowDomain():
            grow(domain, tuning)
        case SetDeviceLimits(limits=limits):
            _set_limits(domain, limits)


def _set_limits(domain: Any, limits: DeviceLimits) -> None:
    """Change the rate limits that differ. Drives come first, because they need no kernel support."""
    drives, nics = changed_limits(domain.XMLDesc(0), limits)
    for name, limit in drives.items():
        domain.setBlockIoTune(name, drive_parameters(limit), _LIVE)
    for mac, limit in nics.items():
        parameters = {f"outbound.{key}": value for key, value in nic_parameters(limit).items()}
        domain.setInterfaceParameters(mac, parameters, _LIVE)


def _set_scheduler(domain: Any, params: dict[str, str], emulation: DomainEmulation) -> None:
    """Apply XenAPI's `weight`, `cap` and `mask` parameters to a running domain.

    Absent parameters stay unchanged. For QEMU, `weight` becomes CPU shares and `cap` a CPU quota (0
    removes the limit). `mask` pins every VCPU to the listed host CPUs.

    Raises:
        OperationNotAllowed: the driver is not QEMU, and its scheduler lacks `weight` or `cap`.
    """
    driver = emulation.driver
    values: dict[str, int] = {}
    if "weight" in params:
        weight = int_parameter(params, "weight")
        shares = {"cpu_shares": shares_of(weight, cgroup=emulation.cgroup)}
        values |= shares if driver == "qemu" else {"weight": weight}
    if "cap" in params:
        cap = int_parameter(params, "cap")
        quota = {"global_period": CAP_PERIOD_US, "global_quota": quota_of(cap) if cap else -1}
        values |= quota if driver == "qemu" else {"cap": cap}
    if values and driver == "qemu":
        domain.setSchedulerParametersFlags(values, _LIVE)
    elif values:
        if missing := [name for name in values if name not in domain.schedulerParameters()]:
            raise OperationNotAllowed(
                f"the scheduler of this host does not support the parameter {missing[0]}"
            )
        domain.setSchedulerParameters(values)
    if "mask" in params:
        cpus = cpu_map(params["mask"])
        for vcpu in range(domain.info()[3]):
            domain.pinVcpu(vcpu, cpus)


def send_signal(domain: Any, signal: DomainSignal, *, driver: str) -> None:
    """Send a SysRq key or a trigger, such as NMI or reset, to the guest.

    `driver` is the name of libvirt's driver, such as "qemu".

    Raises:
        ValueNotSupported: the trigger is INIT, which libvirt cannot send.
    """
    if isinstance(signal, SendSysrq):
        keys = [_LEFT_ALT, _SYSRQ, KEYCODES[signal.key]]
        domain.sendKey(_LINUX_KEYCODES, _KEY_PRESS_MS, keys, len(keys), 0)
        return
    match signal.trigger:
        case VmTrigger.NMI:
            domain.injectNMI(0)
        case VmTrigger.RESET:
            domain.reset(0)
        case VmTrigger.POWER if driver == "qemu":
            domain.shutdownFlags(_ACPI_POWER_BUTTON)
        case VmTrigger.POWER:
            domain.shutdown()
        case VmTrigger.SLEEP:
            # QEMU's PC has no sleep button, so only the guest agent can suspend the guest.
            domain.pMSuspendForDuration(_SUSPEND_TO_MEMORY, 0, 0)
        case VmTrigger.INIT:
            raise ValueNotSupported("trigger", signal.trigger, f"{driver} cannot send an INIT")


def wake(domain: Any) -> None:
    """Wake a QEMU guest that sleeps in ACPI S3, and give it WAKE_DURATION_S to resume.

    This is safe at any time, because QEMU refuses the request for a guest in any other state.
    """
    if _run_state(domain) != "suspended":
        return
    try:
        domain.pMWakeup(0)
    except libvirt.libvirtError:
        # A console or the guest's RTC alarm may have woken it first.
        if _run_state(domain) == "suspended":
            raise
    time.sleep(WAKE_DURATION_S)


def wake_and_resync(domain: Any) -> None:
    """Wake a QEMU guest, and correct libvirt if it does not show the guest as running.

    libvirt follows QEMU's events, and misses those of a guest that falls asleep or wakes while
    libvirtd restarts or the guest migrates. It then shows a running guest as asleep or paused
    indefinitely. Stopping and continuing such a guest produces the event that corrects this.

    Only a command for the VM may call this. Beside a pause or a migration, it could continue the
    guest that they have just stopped (I1).
    """
    wake(domain)
    if (shown := domain.state()[0]) == libvirt.VIR_DOMAIN_RUNNING:
        return
    actual = _run_state(domain)
    # libvirt cannot pause a sleeping guest, so only an interrupted call leaves this combination.
    was_interrupted = (shown, actual) == (libvirt.VIR_DOMAIN_PMSUSPENDED, "paused")
    if actual == "running" or was_interrupted:
        run_qmp(domain, "stop")
        run_qmp(domain, "cont")


def _run_state(domain: Any) -> str:
    """Return QEMU's RunState, such as "running", "suspended" or "postmigrate"."""
    return str(run_qmp(domain, "query-status")["status"])
