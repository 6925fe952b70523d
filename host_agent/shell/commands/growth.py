"""Executes `GrowDomain`: hot-plugs memory and VCPUs, and checks that the guest uses them."""

from typing import Final

import anyio
from msgspec.structs import replace

from host_agent.core.control.outcomes import success_report
from host_agent.core.domains.hotplug import OnlineResources
from host_agent.shell.commands.handlers import Host
from host_agent.shell.commands.pending_command import PendingCommand
from shared.protocol.hotplug import MIB, GrowDomain
from shared.protocol.messages import CommandSucceeded
from shared.xenapi.errors import OperationNotAllowed

ONLINE_POLL_INTERVAL_S: Final = 0.5
ONLINE_TIMEOUT_S: Final = 10.0


async def grow_guest(host: Host, pending: PendingCommand, growth: GrowDomain) -> CommandSucceeded:
    """Plug in the memory and the VCPUs independently of each other, and report the domain.

    A lack of headroom is not a failure, because the leader keeps that part of the change pending.
    The report's remark gives the reason, and says if the guest does not use what was plugged in.
    """
    remarks, plugged = list[str](), GrowDomain()
    for field, label in (("memory", "memory"), ("vcpus", "VCPUs")):
        part = {field: getattr(growth, field)}
        if not part[field]:
            continue
        try:
            await host.hypervisor.change(*pending.domain, GrowDomain(**part))
            plugged = replace(plugged, **part)
        except OperationNotAllowed as error:
            remarks.append(f"The {label} could not be added now: {error.parameters[0]}.")
    if plugged != GrowDomain():
        remarks += _describe_unused(plugged, await _wait_until_online(host, pending, plugged))
    seen = await host.hypervisor.observe(pending.command.vm_uuid)
    return replace(success_report(pending.command, seen), remark=" ".join(remarks))


async def _wait_until_online(
    host: Host, pending: PendingCommand, plugged: GrowDomain
) -> OnlineResources:
    """Return what the guest has online, as soon as that is complete or unknown, or at a timeout."""
    deadline = anyio.current_time() + ONLINE_TIMEOUT_S
    while True:
        online = await host.hypervisor.bring_online(*pending.domain)
        pairs = (online.memory, plugged.memory), (online.vcpus, plugged.vcpus)
        is_lacking = any(used is not None and used < wanted for used, wanted in pairs)
        if not is_lacking or pending.must_stop or anyio.current_time() >= deadline:
            return online
        await anyio.sleep(ONLINE_POLL_INTERVAL_S)


def _describe_unused(plugged: GrowDomain, online: OnlineResources) -> list[str]:
    """Return a sentence for each plugged resource that the guest is not known to use."""
    remarks = []
    for label, unit, used, wanted in (
        ("memory", "MiB", online.memory and online.memory // MIB, plugged.memory // MIB),
        ("VCPUs", "VCPUs", online.vcpus, plugged.vcpus),
    ):
        if wanted and used is None:
            remarks.append(
                f"No guest agent has confirmed that the guest uses the new {label}: check that in "
                "the guest, and reboot the VM if it does not."
            )
        elif used is not None and used < wanted:
            remarks.append(
                f"The guest uses only {used} of its {wanted} {unit}: reboot the VM to use the rest."
            )
    return remarks
