"""A CommandRunner without an agent: its lease never expires, and progress is discarded."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from host_agent.shell.commands.handlers import Host
from host_agent.shell.commands.pending_command import PendingCommand
from host_agent.shell.commands.post_install import PostInstallScripts
from host_agent.shell.commands.runner import CommandRunner
from host_agent.shell.commands.start_slots import StartSlots
from host_agent.shell.commands.stuck_commands import StuckCommands
from host_agent.shell.ports.hypervisor import Hypervisor
from host_agent.shell.ports.notifier import Notifier
from host_agent.shell.ports.storage import Storage
from host_agent.shell.power import Power
from host_agent.shell.storage.guest_volumes import GuestVolumes
from host_agent.shell.storage.iso_libraries import IsoLibraries
from host_agent.shell.storage.shares import NfsMounts
from host_agent.shell.transfers.disks import DiskTransfers
from shared.protocol.messages import HostCommand
from shared.protocol.storage import StorageAction

NO_SCRIPTS = PostInstallScripts("", timeout_s=1.0)


async def _nothing_to_report(_vm_uuid: str, _incarnation: int) -> None:
    pass


def runner_on(
    hypervisor: Hypervisor,
    storage: Storage,
    *,
    scripts: PostInstallScripts = NO_SCRIPTS,
    lease_losses: Callable[[], int] = lambda: 0,
) -> CommandRunner:
    """Return a runner that executes commands on this hypervisor and storage."""
    return runner_for(
        replace(host_on(hypervisor, storage), scripts=scripts, lease_losses=lease_losses)
    )


def host_on(hypervisor: Hypervisor, storage: Storage) -> Host:
    """Return the services that command handlers use, on this hypervisor and storage."""
    return Host(
        hypervisor=hypervisor,
        domains_changed=Notifier(),
        lease_losses=lambda: 0,
        lease_left_s=lambda: 60.0,
        on_progress=lambda _command, _share: None,
        start_slots=StartSlots(1),
        storage=storage,
        volumes=GuestVolumes(storage),
        scripts=NO_SCRIPTS,
        report_firmware_state=_nothing_to_report,
        transfers=DiskTransfers(storage, Path()),
        libraries=IsoLibraries(),
        shares=NfsMounts(),
        request_inventory=lambda: None,
        stop_machine=Power().stop,
    )


def runner_for(host: Host) -> CommandRunner:
    """Return a runner that executes commands on this host, and never ends a stuck one."""
    stuck_commands = StuckCommands(
        host.hypervisor, is_impaired=lambda _: False, on_stopped=_ignore, report=_ignore
    )
    return CommandRunner(host, stuck_commands)


async def _ignore(_changed: object) -> None:
    pass


def pending_for(action: StorageAction) -> PendingCommand:
    command = HostCommand(
        command_id="c", task="t", term=1, vm_uuid="", incarnation=0, host_epoch=0, action=action
    )
    return PendingCommand(command=command, arrived_at=0.0)
