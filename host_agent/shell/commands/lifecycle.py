"""Handlers that start, pause, restart and stop guests, and remove their domains.

The rules in handlers.py apply. A guest is always started paused, and the lease is checked again
before the guest runs, because the agent may have hung during the start. If the agent hangs after
that check, its watchdog stops the guest.

A clean shutdown uses both the guest agent and the ACPI power button:

1. The host asks the guest agent only after a ping, or a hung one would power off hours later.
2. If the guest agent is missing, refuses or is silent for 4 s, the host presses the button every
   5 s. It tries the guest agent again every 30 s.
3. If the guest agent accepts, the host begins to press the button after 10 s.

A crash meanwhile ends a shutdown too, and is recorded without `actions_after_crash`. A reboot does
not record it.
"""

import math
from contextlib import suppress
from typing import Final

import anyio
import structlog
from msgspec.structs import replace

from host_agent.shell.commands.handlers import Host, Result, command_handler
from host_agent.shell.commands.pending_command import PendingCommand
from host_agent.shell.ports.hypervisor import HypervisorUnavailable, StopProof
from host_agent.shell.ports.notifier import Notifier
from shared.hardware.rtc import TIME_OFFSET
from shared.images.control import Cancelled
from shared.protocol.messages import (
    CancelCommand,
    DestroyDomain,
    DiscardVtpm,
    DomainChange,
    DomainConfig,
    DomainObservation,
    DomainState,
    FailCommand,
    ForgetDomain,
    KillDomainWithoutPaths,
    PauseDomain,
    RestartDomain,
    ShutdownDomain,
    StartDomain,
    UnpauseDomain,
    image_name,
)
from shared.xenapi.errors import (
    DiskLocked,
    DomainExists,
    HostNotLive,
    InternalError,
    OperationNotAllowed,
    TaskCancelled,
    VmBadPowerState,
    VmShutdownTimeout,
    XenApiError,
)

POLL_INTERVAL_S: Final = 1.0
POWER_BUTTON_INTERVAL_S: Final = 5.0
# The longest time for which an unresponsive guest agent delays the power button.
AGENT_TIMEOUT_S: Final = 4.0
AGENT_RETRY_DELAY_S: Final = 30.0
# The time between a request that the guest agent has accepted and the power button.
AGENT_GRACE_PERIOD_S: Final = 10.0
# The waits for the proof that a killed guest has stopped, and for the removal of its domain.
PROOF_TIMEOUT_S: Final = 30.0
REMOVAL_TIMEOUT_S: Final = 10.0
ALIVE: Final = (DomainState.RUNNING, DomainState.PAUSED)

log = structlog.get_logger(__name__)


@command_handler
async def _(host: Host, pending: PendingCommand, start: StartDomain) -> Result:
    return await _start(host, pending, start.config, paused=start.start_paused)


@command_handler
async def _(host: Host, pending: PendingCommand, _pause: PauseDomain) -> Result:
    return await host.hypervisor.pause(*pending.domain)


@command_handler
async def _(host: Host, pending: PendingCommand, _unpause: UnpauseDomain) -> Result:
    return await host.hypervisor.unpause(*pending.domain)


@command_handler
async def _(host: Host, pending: PendingCommand, shutdown: ShutdownDomain) -> Result:
    if await is_active(host, *pending.domain):
        await _shut_down_cleanly(host, pending, pending.command.incarnation, shutdown.timeout_s)
    ended = await _unclean_end(host, *pending.domain)
    pending.may_have_removed_domain = True
    await remove_domain(host, *pending.domain)
    return ended


@command_handler
async def _(host: Host, pending: PendingCommand, _destroy: DestroyDomain) -> Result:
    await host.report_firmware_state(*pending.domain)
    await host.hypervisor.destroy(*pending.domain)
    return None


@command_handler
async def _(host: Host, pending: PendingCommand, kill: KillDomainWithoutPaths) -> Result:
    # A guest that an earlier attempt has killed is confirmed even if the paths are back.
    proof = await host.hypervisor.prove_stopped(*pending.domain, kill=False)
    if proof is None:
        await _require_no_paths(host, kill.sr_uuids)
        if pending.is_cancelled:
            raise TaskCancelled(pending.command.task)
        proof = await _kill(host, *pending.domain)
    # libvirt cannot remove the domain while its process is in uninterruptible I/O.
    with anyio.move_on_after(REMOVAL_TIMEOUT_S), suppress(XenApiError, HypervisorUnavailable):
        await remove_domain(host, *pending.domain)
        return None
    incarnation = pending.command.incarnation
    return replace(
        proof.observation, incarnation=incarnation, state=DomainState.SHUTOFF, ended=None
    )


@command_handler
async def _(host: Host, pending: PendingCommand, forget: ForgetDomain) -> Result:
    await remove_domain(host, *pending.domain)
    await host.volumes.end_arrival(pending.command.vm_uuid)
    if not forget.keeps_image:
        await host.hypervisor.discard_image(image_name(*pending.domain))
    return None


@command_handler
async def _(host: Host, pending: PendingCommand, discard: DiscardVtpm) -> Result:
    await host.hypervisor.discard_vtpm(
        pending.command.vm_uuid, discard.storage, is_copy=discard.is_copy
    )
    return None


@command_handler
async def _(_host: Host, _pending: PendingCommand, _cancel: CancelCommand) -> Result:
    # The target command was already cancelled when this command arrived.
    return None


@command_handler
async def _(_host: Host, _pending: PendingCommand, fail: FailCommand) -> Result:
    raise InternalError(fail.reason)


@command_handler
async def _(host: Host, pending: PendingCommand, restart: RestartDomain) -> Result:
    vm_uuid, config = pending.command.vm_uuid, restart.config
    seen = await host.hypervisor.observe(vm_uuid)
    if seen is not None and seen.incarnation < config.incarnation:
        if restart.clean and seen.state in ALIVE:
            await _shut_down_cleanly(host, pending, seen.incarnation, restart.timeout_s)
        variables = await host.hypervisor.efi_variables(vm_uuid)
        if config.uefi and variables:
            # The guest may have changed its UEFI variables since the command was sent.
            config = replace(config, uefi=replace(config.uefi, variables=variables))
        if rtc := await host.hypervisor.clocks.rtc_offset(vm_uuid):
            config = replace(config, platform={**config.platform, TIME_OFFSET: str(rtc.offset_s)})
        pending.may_have_removed_domain = True
        await remove_domain(host, vm_uuid, seen.incarnation)
    pending.may_have_removed_domain = True
    if pending.must_stop:
        raise TaskCancelled(pending.command.task)
    if host.has_lost_lease(pending):
        raise HostNotLive
    return await _start(host, pending, config, paused=False)


async def _start(
    host: Host, pending: PendingCommand, config: DomainConfig, *, paused: bool
) -> DomainObservation:
    """Create the domain paused, check the lease, and unpause the domain unless `paused`.

    The boot images are created and the disks are activated first, and the start waits for a start
    slot. Its RBD clients are recorded, and its release is journaled, before the domain is unpaused.
    If the journal shows that an earlier attempt released the guest, no domain is created (see
    `_finish_start`).

    Raises:
        HostNotLive: the lease was lost during the start. The domain has been destroyed. An
            adoption is exempt from this check.
    """
    if pending.was_guest_released:
        return await _finish_start(host, pending, config)
    await _create_boot_images(host, pending, config)
    await host.activate(pending, () if config.adopts else config.disks)
    async with host.start_slots.slot(pending.command.owner, (x.source for x in config.disks)):
        observation = await host.hypervisor.start(config, paused=True)
    if config.adopts:
        # A halted domain is removed after the adoption, together with its NVRAM file.
        await host.report_firmware_state(config.vm_uuid, config.incarnation)
    elif observation.state is DomainState.PAUSED:
        await host.record_new_guest(pending, config.disks)
    await _abort_start_if_lease_lost(host, pending, config)
    if paused or observation.state is not DomainState.PAUSED:
        return observation
    await pending.record_guest_release()
    return await _unpause_new_domain(host, config)


async def _abort_start_if_lease_lost(
    host: Host, pending: PendingCommand, config: DomainConfig
) -> None:
    """Destroy the new domain and raise HostNotLive if the lease was lost during the start.

    The pool may have started the VM elsewhere. That is impossible for a VM that is being adopted,
    so its domain, which has a guest's memory, is never destroyed.
    """
    if host.has_lost_lease(pending) and not config.adopts:
        await host.hypervisor.destroy(config.vm_uuid, config.incarnation)
        raise HostNotLive


async def _unpause_new_domain(host: Host, config: DomainConfig) -> DomainObservation:
    """Unpause a newly started domain, and destroy it if one of its disks is locked.

    libvirt's lock manager acquires the locks only at this point. A domain that stayed paused would
    count as started. An adopted domain is never destroyed.

    Raises:
        DiskLocked: another guest holds the lock of a disk.
    """
    try:
        return await host.hypervisor.unpause(config.vm_uuid, config.incarnation)
    except DiskLocked:
        if not config.adopts:
            await host.hypervisor.destroy(config.vm_uuid, config.incarnation)
        raise


async def _create_boot_images(host: Host, pending: PendingCommand, config: DomainConfig) -> None:
    """Create the temporary images that only this incarnation uses, replacing old ones.

    Nothing is done if the incarnation already has a domain, because the start may be a repetition.
    """
    seen = await host.hypervisor.observe(config.vm_uuid) if config.boot_images else None
    if config.boot_images and (seen is None or seen.incarnation != config.incarnation):
        with pending.uninterruptible():
            await host.storage.roll_back_disks(config.boot_images)
            try:
                await host.storage.create_disks(config.boot_images, host.control_for(pending))
            except Cancelled as error:
                raise TaskCancelled(pending.command.task) from error


async def _finish_start(
    host: Host, pending: PendingCommand, config: DomainConfig
) -> DomainObservation:
    """Complete a repeated start whose guest may already have run, and return its domain.

    A guest that is still paused is unpaused. A guest that has stopped is not started again. If the
    incarnation has no domain any more, it is returned as SHUTOFF.

    Raises:
        HostNotLive: the guest was still paused and the lease was lost. The domain has been
            destroyed. An adoption is exempt from this check.
    """
    seen = await host.hypervisor.observe(config.vm_uuid)
    if seen is None or seen.incarnation != config.incarnation:
        return DomainObservation(
            vm_uuid=config.vm_uuid, incarnation=config.incarnation, state=DomainState.SHUTOFF
        )
    if seen.state is not DomainState.PAUSED:
        return seen
    await _abort_start_if_lease_lost(host, pending, config)
    return await _unpause_new_domain(host, config)


async def remove_domain(host: Host, vm_uuid: str, incarnation: int) -> None:
    """Report the firmware state of an incarnation, then destroy and undefine its domain.

    A domain of another incarnation is left unchanged.
    """
    await host.report_firmware_state(vm_uuid, incarnation)
    try:
        await host.hypervisor.destroy(vm_uuid, incarnation)
    except DomainExists:
        log.info("forget.already_gone", vm=vm_uuid, incarnation=incarnation)


async def _require_no_paths(host: Host, sr_uuids: tuple[str, ...]) -> None:
    """Raise OperationNotAllowed unless the kernel has no working path to any of these SRs now."""
    connected = {x.sr_uuid: x for x in host.luns.connected()} if host.luns else {}
    for sr_uuid in sr_uuids:
        if host.luns is None or sr_uuid not in connected:
            raise OperationNotAllowed(f"the host is not connected to the LUN of the SR {sr_uuid}")
        if any(path.is_up for path in await host.luns.paths(connected[sr_uuid])):
            raise OperationNotAllowed(f"a path to the SR {sr_uuid} is back, so the guest continues")


async def _kill(host: Host, vm_uuid: str, incarnation: int) -> StopProof:
    """Kill a guest without libvirt, and return the proof that it can never execute again.

    Raises:
        OperationNotAllowed: the process table gives no proof within PROOF_TIMEOUT_S.
    """
    deadline = anyio.current_time() + PROOF_TIMEOUT_S
    while (proof := await host.hypervisor.prove_stopped(vm_uuid, incarnation, kill=True)) is None:
        if anyio.current_time() >= deadline:
            raise OperationNotAllowed("the host cannot prove that the guest's process has stopped")
        await anyio.sleep(POLL_INTERVAL_S)
    return proof


async def _shut_down_cleanly(
    host: Host, pending: PendingCommand, incarnation: int, timeout_s: float
) -> None:
    """Ask the guest to power off, and wait until it has done so.

    The guest agent is asked first, and again every AGENT_RETRY_DELAY_S until it accepts. The power
    button is pressed every POWER_BUTTON_INTERVAL_S, except for a grace period after that
    acceptance. Overtaking commands run during the wait.

    See docs/design/api.md#clean-shutdowns.

    Raises:
        TaskCancelled: the command was cancelled. The guest may still power off.
        VmShutdownTimeout: the guest did not power off within `timeout_s`.
    """
    vm_uuid = pending.command.vm_uuid
    deadline = anyio.current_time() + timeout_s
    ask_at = press_at = 0.0
    # The guest still runs, so a cancellation must spare it, even if the command was resumed.
    pending.may_have_removed_domain = False
    while await is_active(host, vm_uuid, incarnation):
        if anyio.current_time() >= ask_at:
            await host.hypervisor.wake(vm_uuid, incarnation)
            if await host.hypervisor.request_agent_shutdown(vm_uuid, incarnation, AGENT_TIMEOUT_S):
                ask_at = math.inf
                press_at = anyio.current_time() + min(AGENT_GRACE_PERIOD_S, timeout_s / 2)
            else:
                ask_at = anyio.current_time() + AGENT_RETRY_DELAY_S
        # Press the power button periodically. A booting guest ignores it, and nothing indicates
        # when the guest is ready.
        if anyio.current_time() >= press_at:
            await _press_power_button(host, vm_uuid, incarnation)
            press_at = anyio.current_time() + POWER_BUTTON_INTERVAL_S
            continue
        with pending.uninterruptible():
            if await pending.run_overtaking():
                continue
        if pending.is_cancelled:
            raise TaskCancelled(pending.command.task)
        if anyio.current_time() >= deadline:
            raise VmShutdownTimeout(vm_uuid, f"{timeout_s:g}")
        await _wait_for_change(host, pending, deadline)


async def _unclean_end(host: Host, vm_uuid: str, incarnation: int) -> DomainObservation | None:
    """Return how a stopped guest has ended, or None if it has powered off or has no domain (I16).

    A preserved crash is returned as SHUTOFF too, because the caller removes the domain.
    """
    seen = await host.hypervisor.observe(vm_uuid)
    if seen is None or seen.incarnation != incarnation:
        return None
    end = DomainChange.CRASHED if seen.state is DomainState.CRASHED else seen.ended
    if end in {None, DomainChange.POWERED_OFF}:
        return None
    return DomainObservation(
        vm_uuid=vm_uuid,
        incarnation=incarnation,
        state=DomainState.SHUTOFF,
        ended=end,
        disk_error=seen.disk_error,
    )


async def _press_power_button(host: Host, vm_uuid: str, incarnation: int) -> None:
    try:
        await host.hypervisor.request_shutdown(vm_uuid, incarnation)
    except VmBadPowerState:
        # libvirt also refuses the button while it terminates a guest that has powered off.
        seen = await host.hypervisor.observe(vm_uuid)
        if seen and (seen.incarnation, seen.state) == (incarnation, DomainState.PAUSED):
            raise


async def _wait_for_change(host: Host, pending: PendingCommand, deadline: float) -> None:
    """Wait until a domain changes or the command is interrupted.

    The wait ends after POLL_INTERVAL_S at the latest, or at `deadline` on the event loop's clock.
    """
    with anyio.move_on_at(min(deadline, anyio.current_time() + POLL_INTERVAL_S)):
        async with anyio.create_task_group() as tasks:

            async def wake_on(notifier: Notifier) -> None:
                await notifier.wait()
                tasks.cancel_scope.cancel()

            tasks.start_soon(wake_on, pending.interrupted)
            tasks.start_soon(wake_on, host.domains_changed)


async def is_active(host: Host, vm_uuid: str, incarnation: int) -> bool:
    """Return whether the incarnation's guest is running or paused."""
    seen = await host.hypervisor.observe(vm_uuid)
    return seen is not None and seen.incarnation == incarnation and seen.state in ALIVE
