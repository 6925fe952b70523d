"""The checks of the host state that belongs to one guest."""

import os
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import defusedxml.ElementTree

from host_agent.core.domains.nic_locks import read_taps
from host_agent.core.networks.desired_state import Guest, Nic
from host_agent.core.networks.iproute import SET
from host_agent.core.networks.libvirt_rules import restore_script
from host_agent.shell.drift.faults import Fault, OnLibvirt, Step
from host_agent.shell.drift.snapshot import COMMAND_TIMEOUT_S, Snapshot, uses_nftables
from host_agent.shell.networks.bindings import BINDING_DIRECTORY
from host_agent.shell.networks.bridges import read_attribute
from host_agent.shell.networks.netlink import RATE_MAX, policed_rates
from shared.process.programs import run_for_error

CGROUPS: Final = Path("/sys/fs/cgroup")
_LIVE: Final = 1
# By scheduler parameter: its name in XenAPI, and its files in the cgroup versions 2 and 1.
_CPU_FILES: Final = {
    "cpu_shares": ("weight", "cpu.weight", "cpu.shares"),
    "global_quota": ("cap", "cpu.max", "cpu.cfs_quota_us"),
}


def check_vif_locks(host: Snapshot, guest: Guest) -> Iterator[Fault]:
    """Check the ebtables rules. A tap device is down while libvirt rebuilds them (I57).

    libvirt needs dozens of processes for each lock. After a flush, which hits all guests, the known
    rules are therefore loaded directly, in one transaction.
    """
    for nic in guest.nics:
        if nic.binding and nic.tap in host.links and not host.is_locked(nic):
            forget = partial(host.cache.locks.pop, nic.binding, None)
            steps: list[Step] = [(*SET, nic.tap, "down"), OnLibvirt(partial(_bind, nic)), forget]
            script = restore_script(host.chains, host.cache.locks.get(nic.binding, {}), nic.tap)
            if script and _is_bound(nic) and uses_nftables("ebtables-restore"):
                steps = [partial(_restore, host, nic, script)]
            text = "the ebtables rules of a VIF lock were removed or changed"
            yield Fault(text, steps, is_lapse=not nic.is_cut)


def _is_bound(nic: Nic) -> bool:
    """Return whether libvirt knows a NIC's lock. Otherwise it would never remove the rules."""
    return (BINDING_DIRECTORY / f"{nic.tap}.xml").exists()


def _restore(host: Snapshot, nic: Nic, script: str) -> None:
    """Load the known rules of a lock. After a failure, the next attempt uses libvirt."""
    if not _is_bound(nic):
        raise OSError(f"the guest no longer has {nic.tap}")
    command = ("ebtables-restore", "--noflush")
    if error := run_for_error(command, timeout_s=COMMAND_TIMEOUT_S, input=script):
        host.cache.locks.pop(nic.binding, None)
        raise OSError(error)


def _bind(nic: Nic, connection: Any) -> None:
    from host_agent.shell.libvirt.live_xml import observe_xml  # noqa: PLC0415 - needs libvirt

    # The repair's lock does not exclude a migration or a shutdown, and libvirt reuses tap names.
    owner = defusedxml.ElementTree.fromstring(nic.binding).findtext("owner/uuid")
    if nic.tap not in read_taps(observe_xml(connection.lookupByUUIDString(owner))).values():
        raise OSError(f"the guest no longer has {nic.tap}")
    for binding in connection.listAllNWFilterBindings():
        if binding.portDev() == nic.tap:
            binding.delete()
    connection.nwfilterBindingCreateXML(nic.binding)


def check_nic_limits(host: Snapshot, guest: Guest) -> Iterator[Fault]:
    """Check the policer of each NIC that has a rate limit."""
    for nic in guest.nics:
        if nic.limit and (tap := host.links.get(nic.tap)):
            average, burst = nic.limit
            if min(average * 1000, RATE_MAX) not in policed_rates(tap["ifindex"]):
                values = {"outbound.average": average, "outbound.burst": burst}
                step = _on_domain(guest, "setInterfaceParameters", nic.mac, values)
                text = "the tc policer of a VIF's rate limit was removed or changed"
                yield Fault(text, [step], is_lapse=not nic.is_cut)


def _on_domain(guest: Guest, method: str, *arguments: object) -> OnLibvirt:
    """Return a step that changes a domain. It fails quickly if libvirt would make it wait."""

    def call(connection: Any) -> None:
        from host_agent.shell.libvirt.live_xml import stays_busy  # noqa: PLC0415 - needs libvirt

        domain = connection.lookupByUUIDString(guest.uuid)
        if guest.has_job or stays_busy(domain):
            raise OSError("libvirt is busy with the guest")
        getattr(domain, method)(*arguments, _LIVE)

    return OnLibvirt(call)


def check_cpu_limits(_host: Snapshot, guest: Guest) -> Iterator[Fault]:
    """Check the weight and the cap in the guest's control group, and the affinity of its VCPUs."""
    limits = {x: str(value) for x, value in guest.scheduler.items() if x in _CPU_FILES}
    groups = _cpu_groups(guest.pid) if limits else []
    for parameter, value in limits.items():
        name, *files = _CPU_FILES[parameter]
        found = (read_attribute(group / file) for group in groups for file in files)
        if groups and value not in (x.partition(" ")[0] for x in found):
            step = _on_domain(guest, "setSchedulerParametersFlags", guest.scheduler)
            yield Fault(f"the CPU {name} of a control group was changed", [step], is_lapse=True)
    for thread, cpus in guest.affinities.items():
        with suppress(ProcessLookupError):
            if not os.sched_getaffinity(thread) <= cpus:
                pin = partial(os.sched_setaffinity, thread, cpus)
                yield Fault("the CPU mask of a VCPU was changed", [pin], is_lapse=True)


def _cpu_groups(pid: int) -> list[Path]:
    """Return the cgroups of a domain: that of libvirt, and the systemd scope around it, if any."""
    lines = (x.split(":", 2) for x in read_attribute(Path(f"/proc/{pid}/cgroup")).splitlines())
    paths = {name: path for _, names, path in lines for name in names.split(",")}
    if not paths:
        return []
    # QEMU's main thread is in the subgroup "emulator".
    own = CGROUPS / ("cpu" + paths["cpu"] if "cpu" in paths else paths.get("", "").lstrip("/"))
    group = own.parent if own.name == "emulator" else own
    return [group, group.parent] if group.name == "libvirt" else [group]
