"""Events of high availability, under the rules of events.py."""

from msgspec import field

from pool_master.core.schema.datamodel import StringMap
from pool_master.core.schema.event import Event
from pool_master.core.state.downtime import Downtime
from shared.protocol.machine import Machine
from shared.xenapi.refs import NULL_HOST, HostRef, PoolRef, TaskRef, VmRef


class HaEnabled(Event, frozen=True, kw_only=True):
    """High availability was enabled: protected VMs are restarted when their host is lost or they stop unexpectedly."""

    pool: PoolRef
    configuration: StringMap = field(default_factory=dict)


class HaDisabled(Event, frozen=True, kw_only=True):
    """High availability was disabled: no VM is restarted, and scheduled restarts are dropped."""

    pool: PoolRef


class HaTimeoutSet(Event, frozen=True, kw_only=True):
    """The HA timeout was changed to `timeout_s` seconds while high availability was enabled."""

    pool: PoolRef
    timeout_s: int


class HaRestartsHeld(Event, frozen=True, kw_only=True):
    """No restart begins before `until_us` (UTC, microseconds)."""

    pool: PoolRef
    until_us: int


class HaPaused(Event, frozen=True, kw_only=True):
    """Until `until_us` (UTC, microseconds) no host has to stop a guest because it cannot reach the pool; 0: that is over.

    `is_ending`: it ends soon.
    """

    pool: PoolRef
    until_us: int = 0
    is_ending: bool = False


class FailoverPlanned(Event, frozen=True, kw_only=True):
    """`plan_exists_for` host failures can be tolerated; `is_overcommitted`: that is fewer than configured."""

    pool: PoolRef
    plan_exists_for: int
    is_overcommitted: bool = False


class HostUnresponsive(Event, frozen=True, kw_only=True):
    """The host has missed its heartbeats. It is still live, but new work goes to other hosts if possible."""

    host: HostRef


class HostResponsive(Event, frozen=True, kw_only=True):
    """An unresponsive host has sent heartbeats for its whole recovery period, and is given new work again."""

    host: HostRef


class HostSilent(Event, frozen=True, kw_only=True):
    """The host has had no lease for long but may still run its guests; `evidence` says why its death is not proven."""

    host: HostRef
    evidence: str


class HostDeathConfirmed(Event, frozen=True, kw_only=True):
    """The death of a host is proven by more than missing heartbeats: power off, or an operator's word (`evidence`)."""

    host: HostRef
    evidence: str


class HostsAwaited(Event, frozen=True, kw_only=True):
    """Too many hosts were lost at once, by missing heartbeats alone: restarts of their VMs wait. Empty: none are awaited."""

    pool: PoolRef
    hosts: tuple[HostRef, ...] = ()


class HostWatchdogSeen(Event, frozen=True, kw_only=True):
    """The agent reported a change in whether a watchdog process kills the host's guests if the agent freezes."""

    host: HostRef
    has_watchdog: bool


class HostAdmitted(Event, frozen=True, kw_only=True):
    """A new host gets leases although an unresponsive host does not know it, or no longer needs that exception.

    While `is_provisional` is true, its leases are no evidence that another host has stopped its guests.
    """

    host: HostRef
    is_provisional: bool


class HostBootAccepted(Event, frozen=True, kw_only=True):
    """The host has a new boot ID. From now on, only `machine` gets the host's leases."""

    host: HostRef
    machine: Machine


class FenceDeviceVerified(Event, frozen=True, kw_only=True):
    """The host's fence device reported "on" while the host was responding, and is now trusted.

    `fingerprint` identifies the device's configuration without disclosing it.
    """

    host: HostRef
    fingerprint: str


class FenceDeviceFailed(Event, frozen=True, kw_only=True):
    """The host's fence device failed its checks, and is not trusted.

    `is_miswired` means that the device reported "off" while the host was responding. Otherwise the
    device did not report a status.
    """

    host: HostRef
    fingerprint: str
    is_miswired: bool = False


class GuestsUnbound(Event, frozen=True, kw_only=True):
    """The host may run the `added` VMs on when its lease ends, and no longer the `removed` ones; by uuid, "*" for all."""

    host: HostRef
    added: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()


class VmDowntimeChanged(Event, frozen=True, kw_only=True):
    """A protected VM was found down, or an alert about that was raised. Without `downtime`, the downtime has ended."""

    vm: VmRef
    downtime: Downtime | None = None


class VmRestartDue(Event, frozen=True, kw_only=True):
    """A restart of the VM was scheduled: on `host` if it fits there then, not before `not_before_us` (UTC, microseconds).

    `is_owed`: the pool itself had ended the guest, so it starts again whatever its priority.
    `keeps_attempts`: the restart was already scheduled, and only its reason changes.
    """

    vm: VmRef
    reason: str
    host: HostRef = NULL_HOST
    not_before_us: int = 0
    is_owed: bool = False
    keeps_attempts: bool = False


class VmRestartPlanned(Event, frozen=True, kw_only=True):
    """Memory on `host` is reserved for the scheduled restart of a protected VM. NULL_HOST releases it."""

    vm: VmRef
    host: HostRef = NULL_HOST


class VmRestartTried(Event, frozen=True, kw_only=True):
    """An attempt at the scheduled restart began on `host`, under this task."""

    vm: VmRef
    host: HostRef
    task: TaskRef


class VmRestartWaitLimited(Event, frozen=True, kw_only=True):
    """The scheduled restart waits for other VMs at most until `until_us` (UTC, microseconds)."""

    vm: VmRef
    until_us: int


class VmRestartPostponed(Event, frozen=True, kw_only=True):
    """The last attempt at the restart, on `host`, found a disk locked and does not count.

    The next attempt begins at `not_before_us` (UTC, microseconds). `image` is empty if the host has not named the disk.
    """

    vm: VmRef
    host: HostRef
    image: str
    not_before_us: int


class VmRestartEnded(Event, frozen=True, kw_only=True):
    """The scheduled restart is no longer needed."""

    vm: VmRef
    reason: str


class VmRestartGivenUp(Event, frozen=True, kw_only=True):
    """The restart failed as often as allowed; there is no further attempt until an operator acts."""

    vm: VmRef
    error_info: tuple[str, ...]
