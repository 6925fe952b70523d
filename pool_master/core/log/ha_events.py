"""Events about high availability. The rules in events.py apply."""

from msgspec import field

from pool_master.core.schema.datamodel import StringMap
from pool_master.core.schema.event import Event
from pool_master.core.schema.restart_causes import RestartCause
from pool_master.core.state.ha.downtime import Downtime
from shared.forecast.summary import ForecastSummary
from shared.protocol.machine import MachineIdentity
from shared.xenapi.refs import NULL_HOST, HostRef, PoolRef, TaskRef, VmRef


class HaEnabled(Event, frozen=True, kw_only=True):
    """HA was enabled. Protected VMs are restarted if their host fails or they stop unexpectedly."""

    pool: PoolRef
    configuration: StringMap = field(default_factory=dict)


class HaDisabled(Event, frozen=True, kw_only=True):
    """HA was disabled. VMs are no longer restarted, and scheduled restarts are dropped."""

    pool: PoolRef


class HaTimeoutSet(Event, frozen=True, kw_only=True):
    """The HA timeout was changed to `timeout_s` seconds while high availability was enabled."""

    pool: PoolRef
    timeout_s: int


class HaRestartsSuspended(Event, frozen=True, kw_only=True):
    """Automatic restarts are suspended until `until_us` (UTC, microseconds)."""

    pool: PoolRef
    until_us: int


class HaPaused(Event, frozen=True, kw_only=True):
    """HA is paused until `until_us` (UTC, microseconds), or the pause has ended if that is 0.

    During a pause, no host self-fences. `is_ending` announces that the pause ends soon.
    """

    pool: PoolRef
    until_us: int = 0
    is_ending: bool = False


class FailoverPlanned(Event, frozen=True, kw_only=True):
    """The failover plan changed, and now covers `plan_exists_for` host failures.

    `is_overcommitted` means that this is fewer than configured, or that a protected VM already has
    no host on which it fits.
    """

    pool: PoolRef
    plan_exists_for: int
    is_overcommitted: bool = False


class FailoverForecastRequested(Event, frozen=True, kw_only=True):
    """An operator requested a run of the daily failover forecast, or the leader found it late."""

    pool: PoolRef


class FailoverForecastCompleted(Event, frozen=True, kw_only=True):
    """A run of the daily failover forecast succeeded, with this result."""

    pool: PoolRef
    summary: ForecastSummary


class FailoverForecastFailed(Event, frozen=True, kw_only=True):
    """A run of the daily failover forecast failed, or is overdue.

    If `error` is an invariant that a simulated case violated, `summary` has the other cases.
    """

    pool: PoolRef
    error: str
    summary: ForecastSummary | None = None


class HostUnresponsive(Event, frozen=True, kw_only=True):
    """The host missed its heartbeats. It is still live, but new work goes elsewhere if possible."""

    host: HostRef


class HostResponsive(Event, frozen=True, kw_only=True):
    """An unresponsive host sent heartbeats for its whole recovery period, and gets new work again."""

    host: HostRef


class HostLoadChanged(Event, frozen=True, kw_only=True):
    """The host's CPU load crossed `balance-above`, or an alert reported its overload or the end.

    `percent` is the share of the host's CPUs that its guests used at that time.
    """

    host: HostRef
    percent: int
    is_busy: bool = False
    is_alerted: bool = False


class HostBecameUnreachable(Event, frozen=True, kw_only=True):
    """The host is unreachable: its timeout has expired, but it may still be running its guests.

    `evidence` explains why it cannot be declared dead. `silence_us` is the time since its last lease,
    if that is known.
    """

    host: HostRef
    evidence: str
    silence_us: int | None = None


class HostDeathConfirmed(Event, frozen=True, kw_only=True):
    """A fence agent or an operator confirmed that the host is dead, as described in `evidence`.

    This is stronger proof than missing heartbeats.
    """

    host: HostRef
    evidence: str


class RestartStormProtectionChanged(Event, frozen=True, kw_only=True):
    """Restart storm protection now holds back the VMs of these hosts; empty if it has ended.

    It applies when too many hosts are lost simultaneously, with missing heartbeats as the only
    evidence.
    """

    pool: PoolRef
    hosts: tuple[HostRef, ...] = ()


class HostWatchdogChanged(Event, frozen=True, kw_only=True):
    """The host gained or lost the watchdog process that kills its guests if the agent hangs."""

    host: HostRef
    has_watchdog: bool


class HostAdmitted(Event, frozen=True, kw_only=True):
    """A new host became a provisional member, or a provisional member became a full member.

    A provisional member gets leases although an unresponsive host does not know it. Its leases are
    no evidence that another host has stopped its guests.
    """

    host: HostRef
    is_provisional: bool


class HostBootAccepted(Event, frozen=True, kw_only=True):
    """The host has a new boot ID. From now on, only `machine` gets the host's leases."""

    host: HostRef
    machine: MachineIdentity


class FenceDeviceVerified(Event, frozen=True, kw_only=True):
    """The host's fence device reported "on" while the host was responding, and is now trusted.

    `fingerprint` identifies the device's configuration without disclosing it.
    """

    host: HostRef
    fingerprint: str


class FenceDeviceRemoved(Event, frozen=True, kw_only=True):
    """The leader's configuration no longer has the fence device of this host, which had failed."""

    host: HostRef


class FenceDeviceFailed(Event, frozen=True, kw_only=True):
    """The host's fence device failed its checks, and is not trusted.

    `is_miswired` means that the device reported "off" while the host was responding. Otherwise the
    device did not report a status.
    """

    host: HostRef
    fingerprint: str
    is_miswired: bool = False


class FencingExemptionsChanged(Event, frozen=True, kw_only=True):
    """The list of the host's guests that are exempt from self-fencing has changed.

    `added` and `removed` contain VM UUIDs, or "*" for all VMs.
    """

    host: HostRef
    added: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()


class VmDowntimeChanged(Event, frozen=True, kw_only=True):
    """A protected VM was found down, or an alert about its downtime was raised.

    If `downtime` is None, the downtime has ended.
    """

    vm: VmRef
    downtime: Downtime | None = None


class VmStoppedForStorageLoss(Event, frozen=True, kw_only=True):
    """The live `host` has no path to the VM's storage, and confirms that the guest cannot execute.

    `VmHalted` follows. `since_us` is when the host first reported the loss (UTC, microseconds).
    """

    vm: VmRef
    host: HostRef
    since_us: int = 0


class VmStopForStorageLossFailed(Event, frozen=True, kw_only=True):
    """`host` has not stopped the guest, usually because a path is back. Its delay begins again."""

    vm: VmRef
    host: HostRef


class VmRestartScheduled(Event, frozen=True, kw_only=True):
    """A restart of the VM was scheduled.

    Attributes:
        failed_host_name: the name of the host whose failure is the cause, if there is one.
        obstacle: the XenAPI error code that keeps every host from starting the VM, or "".
        host: the host on which to restart the VM, if it still fits there.
        not_before_us: the earliest time of the restart (UTC, microseconds).
        is_unconditional: the VM is started regardless of its restart priority, for example because
            the pool itself stopped the guest.
        keeps_attempts: the restart was already scheduled, and only its obstacle changes.
    """

    vm: VmRef
    cause: RestartCause
    failed_host_name: str = ""
    obstacle: str = ""
    host: HostRef = NULL_HOST
    not_before_us: int = 0
    is_unconditional: bool = False
    keeps_attempts: bool = False


class VmRestartMemoryReserved(Event, frozen=True, kw_only=True):
    """Memory on `host` was reserved for a protected VM's restart. NULL_HOST releases it."""

    vm: VmRef
    host: HostRef = NULL_HOST


class VmRestartAttempted(Event, frozen=True, kw_only=True):
    """An attempt at the scheduled restart began on `host`, under `task`."""

    vm: VmRef
    host: HostRef
    task: TaskRef


class VmRestartWaitLimited(Event, frozen=True, kw_only=True):
    """The scheduled restart waits for other VMs at most until `until_us` (UTC, microseconds)."""

    vm: VmRef
    until_us: int


class VmRestartPostponed(Event, frozen=True, kw_only=True):
    """The last restart attempt, on `host`, found a disk locked, and does not count as an attempt.

    The next attempt starts at `not_before_us` (UTC, microseconds). `image` is the locked disk, or
    empty if the host did not name it.
    """

    vm: VmRef
    host: HostRef
    image: str
    not_before_us: int


class VmRestartEnded(Event, frozen=True, kw_only=True):
    """The scheduled restart is no longer needed."""

    vm: VmRef
    reason: str


class VmRestartAbandoned(Event, frozen=True, kw_only=True):
    """The restart reached its limit of failed attempts, and is not retried until an operator acts."""

    vm: VmRef
    error_info: tuple[str, ...]
