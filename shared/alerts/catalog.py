"""The catalog of all alerts that vmpool raises. No other module spells their names.

docs/reference/alerts.md and ui/src/alerts/catalog.ts are generated from it. Clients may create
alerts with other names, which count as notices. Names that XenServer also has are used as there.

A new condition needs the code that detects its `until`, usually in core/alerts/resolution.py, and a
scenario in tests/unit/shared/alerts.

See docs/design/monitoring.md#alerts.
"""

from typing import Final

from shared.alerts.alert_type import CRITICAL, NOTE, ROUTINE, WARNING, Link, Topic

_HOSTS: Final = Topic("Hosts and high availability")

HA_HOST_WAS_FENCED: Final = _HOSTS.information(
    "HA_HOST_WAS_FENCED", NOTE, "A lost host has returned."
)
HOST_REACHABLE: Final = _HOSTS.information(
    "HOST_REACHABLE",
    NOTE,
    "A host that was only unreachable is responding again. After a planned reboot, the priority "
    "is 5.",
)
HA_HOST_FAILED: Final = _HOSTS.condition(
    "HA_HOST_FAILED",
    WARNING,
    "A host is not responding. It is either lost, or unreachable and possibly still running VMs.",
    remedy="See the [runbook](../how-to/runbook/host-lost.md).",
    resolved_by=(HOST_REACHABLE, HA_HOST_WAS_FENCED),
    link=Link.DECLARE_DEAD,
)
HOST_STOPPED: Final = _HOSTS.information(
    "HOST_STOPPED",
    ROUTINE,
    "A host without VMs was rebooted or shut down on request, or has left the pool.",
)
HA_GUESTS_RESUMED: Final = _HOSTS.notice(
    "HA_GUESTS_RESUMED",
    CRITICAL,
    "A host [froze](../explanation/high-availability.md#frozen-guests) its protected guests "
    "during an outage, and has resumed them. The text names the VMs and the duration.",
    remedy="Find out why the host could not reach the masters.",
)
HA_PROTECTED_VM_RESTART_FAILED: Final = _HOSTS.condition(
    "HA_PROTECTED_VM_RESTART_FAILED",
    CRITICAL,
    "A protected VM could not be restarted.",
    remedy="Fix the error that the text gives, and start the VM.",
    until="the VM is running",
)
HA_PROTECTED_VM_DOWNTIME_ENDED: Final = _HOSTS.information(
    "HA_PROTECTED_VM_DOWNTIME_ENDED",
    NOTE,
    "A protected VM that stayed down is running again, or is no longer protected.",
)
HA_PROTECTED_VM_DOWN: Final = _HOSTS.condition(
    "HA_PROTECTED_VM_DOWN",
    CRITICAL,
    "A protected VM [stays down](../how-to/high-availability.md#a-protected-vm-does-not-restart), "
    "or its host cannot access its disks. The text gives the reason.",
    remedy="Run `vmpool why VM`.",
    resolved_by=(HA_PROTECTED_VM_DOWNTIME_ENDED,),
    until="a VM that stayed down after host maintenance runs again or loses its protection",
)
HA_RESTARTS_AWAIT_HOSTS: Final = _HOSTS.condition(
    "HA_RESTARTS_AWAIT_HOSTS",
    CRITICAL,
    "Many hosts failed at the same time, and no VM has been restarted yet.",
    remedy="See the [runbook](../how-to/runbook/host-lost.md).",
    until="the pool no longer waits for these hosts",
    link=Link.HOSTS,
)
HA_POOL_DROP_IN_PLAN_EXISTS_FOR: Final = _HOSTS.condition(
    "HA_POOL_DROP_IN_PLAN_EXISTS_FOR",
    WARNING,
    "The pool tolerates fewer host failures than before.",
    remedy="Run `vmpool ha plan --kill HOST` to see which VMs do not fit.",
    until="the pool tolerates the configured number of failures, or high availability is disabled",
)
HA_POOL_OVERCOMMITTED: Final = _HOSTS.condition(
    "HA_POOL_OVERCOMMITTED",
    WARNING,
    "The pool tolerates fewer host failures than configured.",
    remedy="Add capacity, or protect fewer VMs.",
    until="the pool is no longer overcommitted, or high availability is disabled",
)
HA_FORECAST_IMPROVED: Final = _HOSTS.information(
    "HA_FORECAST_IMPROVED", NOTE, "Some VMs are no longer at risk according to the daily forecast."
)
HA_FORECAST_OK: Final = _HOSTS.information(
    "HA_FORECAST_OK", NOTE, "No VM is at risk any more according to the daily forecast."
)
HA_FORECAST_AT_RISK: Final = _HOSTS.condition(
    "HA_FORECAST_AT_RISK",
    WARNING,
    "The [daily forecast](../how-to/high-availability.md#daily-failover-forecast) has found that "
    "protected VMs would newly stay down, or miss their recovery time objective.",
    remedy="Run `vmpool ha forecast` for the reasons.",
    resolved_by=(HA_FORECAST_OK,),
    until="high availability is disabled",
)
HA_FORECAST_RECOVERED: Final = _HOSTS.information(
    "HA_FORECAST_RECOVERED", NOTE, "The daily forecast has succeeded again."
)
HA_FORECAST_FAILED: Final = _HOSTS.condition(
    "HA_FORECAST_FAILED",
    WARNING,
    "The daily forecast has failed or is overdue.",
    remedy="Fix the cause that the text gives.",
    resolved_by=(HA_FORECAST_RECOVERED,),
    until="high availability is disabled",
)
HA_PAUSE_ENDED: Final = _HOSTS.information(
    "HA_PAUSE_ENDED", NOTE, "The pause of high availability has ended."
)
HA_PAUSED: Final = _HOSTS.condition(
    "HA_PAUSED",
    WARNING,
    "An operator has "
    "[paused high availability](../how-to/high-availability.md#pause-ha-for-network-maintenance).",
    remedy="End the pause when the maintenance is complete.",
    resolved_by=(HA_PAUSE_ENDED,),
    until="high availability is disabled",
    link=Link.RESUME_HA,
)
HA_PAUSE_EXPIRING: Final = _HOSTS.condition(
    "HA_PAUSE_EXPIRING",
    WARNING,
    "The pause of high availability ends in 10 minutes.",
    remedy="Extend the pause if the maintenance is not complete.",
    resolved_by=(HA_PAUSE_ENDED,),
    until="the pause is extended, or high availability is disabled",
    link=Link.EXTEND_PAUSE,
)
FENCE_DEVICE_FAILED: Final = _HOSTS.condition(
    "FENCE_DEVICE_FAILED",
    WARNING,
    "A host's fence device has failed three consecutive checks, and is not used.",
    remedy="See [troubleshooting](../how-to/fence-agents.md#troubleshoot-fence-device-alerts).",
    until="the device is verified, or is removed from the configuration",
)
FENCE_DEVICE_MISWIRED: Final = _HOSTS.condition(
    "FENCE_DEVICE_MISWIRED",
    WARNING,
    'The fence device of a host reports "off" although the host is responding, and is not used.',
    remedy="See [troubleshooting](../how-to/fence-agents.md#troubleshoot-fence-device-alerts).",
    until="the device is verified, or is removed from the configuration",
)
HOST_OVERLOAD_ENDED: Final = _HOSTS.information(
    "HOST_OVERLOAD_ENDED",
    NOTE,
    "An overloaded host has been below the threshold for 15 minutes, or is no longer monitored.",
)
HOST_OVERLOADED: Final = _HOSTS.condition(
    "HOST_OVERLOADED",
    WARNING,
    "A host's guests have used most of its CPUs for 15 minutes.",
    remedy="[Load balancing](../how-to/configure-hosts.md#load-balancing) recommends a migration in the text, or "
    "says why none helps.",
    resolved_by=(HOST_OVERLOAD_ENDED,),
)
HOST_DEGRADED: Final = _HOSTS.condition(
    "HOST_DEGRADED",
    CRITICAL,
    "A live host has a [condition](../how-to/runbook/host-degraded.md) that is not about one SR or "
    "network, such as a hung hypervisor or an exhausted resource. `about` is the "
    "dependency.",
    remedy="See the [runbook](../how-to/runbook/host-degraded.md).",
    until="the host no longer reports the condition, or is declared dead",
    link=Link.HOST_SYSTEM,
)
HOST_DISK_FAILING: Final = _HOSTS.condition(
    "HOST_DISK_FAILING",
    CRITICAL,
    "A host's RAID array or ZFS pool is degraded, or SMART reports one of its disks as failing or "
    "worn out. The text names the serial numbers and the SRs. `about` is the device.",
    remedy="[Replace the disk](../how-to/runbook/host-degraded.md#replace-a-disk).",
    until="the device is healthy or has been removed",
    link=Link.HOST_SYSTEM,
)
HOST_RESOURCE_LOW: Final = _HOSTS.condition(
    "HOST_RESOURCE_LOW",
    WARNING,
    "A resource of a host, such as its memory or its system disk, is almost exhausted. `about` is "
    "the dependency.",
    remedy="See the [runbook](../how-to/runbook/host-degraded.md).",
    until="the host has enough of the resource again, or has none left",
    link=Link.HOST_SYSTEM,
)
HOST_WITHOUT_KVM: Final = _HOSTS.condition(
    "HOST_WITHOUT_KVM",
    WARNING,
    "A host emulates its guests' CPUs in software.",
    remedy="`vmpool host show` gives the cause, which is usually a setting of the firmware.",
    until="the host has KVM",
    link=Link.HOST_SYSTEM,
)
HOST_OUTDATED: Final = _HOSTS.condition(
    "HOST_OUTDATED",
    WARNING,
    "A host runs vmpool 0.2.0. Its guests keep running, but it gets no new work.",
    remedy="[Install vmpool 0.3.0 on it](../how-to/runbook/upgrade.md#update-from-020).",
    until="the host is updated",
    link=Link.HOST_SYSTEM,
)
HOST_NEEDS_PATCHING: Final = _HOSTS.condition(
    "HOST_NEEDS_PATCHING",
    WARNING,
    "For a week, a machine has had pending security updates or has failed to check for them, or it "
    "needs a reboot. `about` is its UUID.",
    remedy="Run [`vmpool pool patch`](../how-to/patch-hosts.md).",
    until="the updates are installed and the machine has rebooted",
    link=Link.HOSTS,
)
HOST_CLONE_DETECTED: Final = _HOSTS.notice(
    "HOST_CLONE_DETECTED",
    CRITICAL,
    "A machine with a copy of a host's disk claims that host's identity. `about` is the machine's "
    "address.",
    remedy="See the [runbook](../how-to/runbook/copied-machine.md).",
)
STALE_DOMAIN_REMOVAL_FAILED: Final = _HOSTS.condition(
    "STALE_DOMAIN_REMOVAL_FAILED",
    WARNING,
    "A host cannot stop a stale domain.",
    remedy="See the [runbook](../how-to/runbook/domain-kept.md).",
    until="the domain is gone",
    link=Link.HOST_CONSOLE,
)


_MASTERS: Final = Topic("Masters and the event log")

POOL_MASTER_TRANSITION: Final = _MASTERS.information(
    "POOL_MASTER_TRANSITION", NOTE, "Another master has become the leader."
)
MASTER_RECOVERED: Final = _MASTERS.information(
    "MASTER_RECOVERED", NOTE, "A degraded master has recovered."
)
MASTER_DEGRADED: Final = _MASTERS.condition(
    "MASTER_DEGRADED",
    CRITICAL,
    "A master is not responding or lacks part of the event log, possibly because a "
    "[disk is full](../how-to/runbook/disk-full.md). The alert is also raised if a master was "
    "removed and no other machine has replaced it. The pool still works, but the next failure may "
    "stop it.",
    remedy="Run `vmpool doctor` on that machine. If it is permanently lost, join another one.",
    resolved_by=(MASTER_RECOVERED,),
    link=Link.HOST_SYSTEM,
)
MASTER_OVERLOADED: Final = _MASTERS.condition(
    "MASTER_OVERLOADED",
    WARNING,
    "The leader has stalled for a second or longer three times within ten minutes. A standby "
    "master takes over after a stall of 3 s.",
    remedy="Check whether the leader's machine lacks CPU time or memory.",
    until="a leader has not stalled for ten minutes",
)
MASTER_DISK_LOW: Final = _MASTERS.condition(
    "MASTER_DISK_LOW",
    WARNING,
    "The system disk of a master that is not a host is nearly full. `about` is the machine's name.",
    remedy="See the [runbook](../how-to/runbook/disk-full.md).",
    until="the disk has enough free space, or the machine has left the pool",
)
POOL_BACKUP_MISSING: Final = _MASTERS.condition(
    "POOL_BACKUP_MISSING",
    WARNING,
    "The store of a backup schedule has had no backup of the pool's state for 30 hours, or has "
    "never had one. A schedule without a time counts only if no store has a recent one.",
    remedy="[Create the recovery key](../how-to/runbook/restore.md#back-up-the-pool). If it exists, "
    "`vmpool pool backup` shows the cause.",
    until="the stores have a recent pool backup, or the pool has no backup schedule",
    link=Link.BACKUPS,
)
POOL_RESTORED: Final = _MASTERS.condition(
    "POOL_RESTORED",
    CRITICAL,
    "The pool was restored from a backup, and is waiting for its hosts.",
    remedy="See the [runbook](../how-to/runbook/restore.md).",
    until="the pool no longer waits for any host",
    link=Link.HOSTS,
)
POOL_LOG_REWOUND: Final = _MASTERS.notice(
    "POOL_LOG_REWOUND",
    CRITICAL,
    "The event log has lost its latest changes, usually because a master was started from an older "
    "image. The pool verifies its guests and disks, as after a restore.",
    remedy="See the [runbook](../how-to/runbook/older-image.md).",
)
POOL_ACCESS_ROLLED_BACK: Final = _MASTERS.notice(
    "POOL_ACCESS_ROLLED_BACK",
    WARNING,
    "A pool restore has undone all later changes of users, passwords, API tokens and machine keys.",
    remedy="[Repeat the revocations](../how-to/runbook/restore.md#repeat-revocations).",
)
SECRET_MISSING: Final = _MASTERS.condition(
    "SECRET_MISSING",
    WARNING,
    "The masters lack a password or key that the pool needs, usually after a pool restore. `about` "
    "names it, for example as `backup/SCHEDULE` or `totp/USER`.",
    remedy="[Enter it again](../how-to/runbook/restore.md#enter-the-secrets-again), as the text "
    "describes.",
    until="the secret is stored again, or is no longer needed",
)
PASSWORD_FILE_LINE_IGNORED: Final = _MASTERS.condition(
    "PASSWORD_FILE_LINE_IGNORED",
    WARNING,
    "Lines of a master's [password file](../reference/accounts.md#the-password-file) grant nothing. The "
    "text gives their numbers. `about` is the master's name.",
    remedy="Run `vmpool doctor` on that machine, and follow its advice.",
    until="the master has started with a corrected file, or has left the pool",
)
ALERT_CHANNEL_FAILED: Final = _MASTERS.condition(
    "ALERT_CHANNEL_FAILED",
    WARNING,
    "An email or webhook channel [cannot deliver](#failing-channels), or its mail server refuses a "
    "recipient. `about` is the channel's name, or `CHANNEL/ADDRESS`.",
    remedy="Check the receiver and the channel's settings.",
    until="a notification is delivered, or the channel or the recipient is removed",
)
JOB_CANNOT_START: Final = _MASTERS.condition(
    "JOB_CANNOT_START",
    WARNING,
    "A backup, replication, update or other queued job does not start. If `about` is `worker`, it "
    "has had no process for a minute, for example because the machine service is stopped or cannot "
    "log in. If it is `queue`, the preceding jobs have made no progress for 30 minutes.",
    remedy="Check `vmpool task queue`, and `journalctl -u vmpool-machine` on the leader's machine.",
    until="the jobs have started or have left the queue",
)
JOB_WORKER_FAILED: Final = _MASTERS.notice(
    "JOB_WORKER_FAILED",
    WARNING,
    "An update, removal, validation or site replication has failed, because its process could not "
    "start or has crashed repeatedly. Backups, failovers and forecasts have their own alerts.",
    remedy="Check `journalctl -u vmpool-machine` on the leader's machine, and repeat the request.",
)
LOG_DAMAGED: Final = _MASTERS.condition(
    "LOG_DAMAGED",
    CRITICAL,
    "The event log or one of its replicas is damaged.",
    remedy="See the [runbooks](../how-to/runbook/README.md).",
    until="the next verification by that master finds no damage, or the master has left the pool",
    link=Link.HOST_CONSOLE,
)
LOG_STORE_REPAIRED: Final = _MASTERS.information(
    "LOG_STORE_REPAIRED", NOTE, "A damaged log store has been repaired."
)
LOG_STORE_DAMAGED: Final = _MASTERS.condition(
    "LOG_STORE_DAMAGED",
    CRITICAL,
    "The log store of a machine's nats-server is damaged.",
    remedy="If a second alert reports that the store could not be repaired, see the "
    "[runbook](../how-to/runbook/store-damaged.md).",
    resolved_by=(LOG_STORE_REPAIRED,),
    until="the machine finds its store intact, or has left the pool",
    link=Link.HOST_CONSOLE,
)
LOG_STORE_UNSUPPORTED: Final = _MASTERS.condition(
    "LOG_STORE_UNSUPPORTED",
    CRITICAL,
    "A machine runs an unsupported version of nats-server, so its log store is neither checked "
    "nor repaired.",
    remedy="See the "
    "[runbook](../how-to/runbook/store-damaged.md#unsupported-version-of-nats-server).",
    until="the machine finds its store intact, or has left the pool",
)
EVENT_STREAM_STALLED: Final = _MASTERS.condition(
    "EVENT_STREAM_STALLED",
    WARNING,
    "The leader has not published its latest events for five minutes, for example because its "
    "[audit index](audit-log-fields.md#the-audit-index) is being rebuilt. Event consumers receive "
    "them later.",
    remedy="Run `vmpool doctor` on the leader's machine, or make another master the leader.",
    until="a leader has published all events",
)
LOG_FOREIGN_RECORD: Final = _MASTERS.notice(
    "LOG_FOREIGN_RECORD",
    CRITICAL,
    "Something other than a master has written to the event log.",
    remedy="See the [runbook](../how-to/runbook/foreign-record.md).",
    link=Link.HOST_CONSOLE,
)


_SYSTEM: Final = Topic("Clocks, certificates and software")

POOL_CLOCK_OK: Final = _SYSTEM.information(
    "POOL_CLOCK_OK",
    NOTE,
    "The leader's clock is considered correct again, and retention has resumed.",
)
POOL_CLOCK_SUSPECT: Final = _SYSTEM.condition(
    "POOL_CLOCK_SUSPECT",
    CRITICAL,
    "The leader's clock has jumped or differs from the other machines' clocks, so retention is "
    "suspended. The alert is repeated daily.",
    remedy="See the [runbook](../how-to/runbook/wrong-clock.md).",
    resolved_by=(POOL_CLOCK_OK,),
)
HOST_CLOCK_OK: Final = _SYSTEM.information(
    "HOST_CLOCK_OK", NOTE, "The clock of a host or standby master agrees with the majority again."
)
HOST_CLOCK_SKEW: Final = _SYSTEM.condition(
    "HOST_CLOCK_SKEW",
    WARNING,
    "The clock of a host or standby master differs from the majority by more than a minute.",
    remedy="See the [runbook](../how-to/runbook/wrong-clock.md).",
    resolved_by=(HOST_CLOCK_OK,),
    until="an undisputed comparison of the clocks no longer lists the machine",
)
POOL_CA_CERTIFICATE_EXPIRING: Final = _SYSTEM.condition(
    "POOL_CA_CERTIFICATE_EXPIRING",
    CRITICAL,
    "The pool's CA certificate expires within a year, which means that its "
    "[renewal](../how-to/connect-clients.md#certificate-renewal) has failed.",
    remedy="Check `journalctl -u vmpool-machine` on the masters.",
    until="the hourly check finds a renewed certificate",
)
HOST_SERVER_CERTIFICATE_EXPIRING: Final = _SYSTEM.condition(
    "HOST_SERVER_CERTIFICATE_EXPIRING",
    CRITICAL,
    "A master's API certificate expires within 30 days, is in the last sixth of its lifetime, "
    "and has not been "
    "[renewed](../how-to/connect-clients.md#certificate-renewal). The alert also reports a master that "
    "cannot load your certificate.",
    remedy="Run `vmpool doctor` on that master.",
    until="the hourly check finds a renewed certificate",
)
UPDATE_AVAILABLE: Final = _SYSTEM.condition(
    "UPDATE_AVAILABLE",
    NOTE,
    "The package repository has [a new version](../how-to/deploy.md#update-the-pool). The text "
    "lists the changes.",
    remedy="Run `vmpool pool update` on a master.",
    until="all hosts run that version or a newer one",
)
POOL_PATCH_STOPPED: Final = _SYSTEM.condition(
    "POOL_PATCH_STOPPED",
    WARNING,
    "A patch run has stopped, for example because a package has failed or a machine has not "
    "returned. The remaining machines are unchanged.",
    remedy="Fix the cause, and [resume the run](../how-to/patch-hosts.md#if-a-run-stops).",
    until="the run is resumed or ended",
    link=Link.HOSTS,
)
INTERNAL_ERROR: Final = _SYSTEM.notice(
    "INTERNAL_ERROR",
    CRITICAL,
    "vmpool has hit a bug. The text names what has failed, and everything else continues to work.",
    remedy="Please report it, and attach the output of `vmpool support-bundle`.",
    link=Link.HOST_CONSOLE,
)


_STORAGE: Final = Topic("Storage and networks")

SR_INACCESSIBLE: Final = _STORAGE.condition(
    "SR_INACCESSIBLE",
    CRITICAL,
    "Hosts are connected to an SR, but their access to it hangs or fails. The text names the hosts.",
    remedy="See the [runbook](../how-to/runbook/host-degraded.md).",
    until="no host reports the condition",
)
SR_SPACE_LOW: Final = _STORAGE.condition(
    "SR_SPACE_LOW",
    WARNING,
    "An SR is almost full.",
    remedy="Free or add space. `vmpool sr usage SR` shows what uses it.",
    until="the SR has enough space again, or is full",
)
SR_SPACE_EXHAUSTED: Final = _STORAGE.condition(
    "SR_SPACE_EXHAUSTED",
    CRITICAL,
    "An SR is full. Guests that need more space in it are paused.",
    remedy="Free or add space. `vmpool sr usage SR` shows what uses it.",
    until="the SR has space again",
)
NETWORK_DEGRADED: Final = _STORAGE.condition(
    "NETWORK_DEGRADED",
    CRITICAL,
    "The bridge or the uplink of a network does not work on some hosts. The text names the hosts, "
    "and `about` is the bridge.",
    remedy="See the [runbook](../how-to/runbook/host-degraded.md).",
    until="no host reports the condition",
    link=Link.NETWORKS,
)
MULTIPATH_RESTORED: Final = _STORAGE.information(
    "MULTIPATH_RESTORED", NOTE, "All paths from a host to the LUN of an SR work again."
)
MULTIPATH_PERIODIC_ALERT: Final = _STORAGE.condition(
    "MULTIPATH_PERIODIC_ALERT",
    WARNING,
    "A path from a host to the LUN of an SR has failed. The alert names the path. If the host has "
    "no path left, `SR_INACCESSIBLE` is raised too.",
    remedy="Check the path's cable, switch and SAN controller.",
    resolved_by=(MULTIPATH_RESTORED,),
    until="all paths work, or the host is disconnected from the SR",
)
PBD_PLUG_FAILED_ON_SERVER_START: Final = _STORAGE.condition(
    "PBD_PLUG_FAILED_ON_SERVER_START",
    WARNING,
    "A host cannot connect to one of its SRs, so VMs with disks in that SR cannot run on it. "
    "If the alert's object is an SR, that SR holds the storage heartbeat and was unplugged.",
    remedy="Fix the cause that the text gives, and run `vmpool sr plug SR`.",
    until="the host has connected, or no longer has the SR",
    link=Link.STORAGE,
)
PIF_PLUG_FAILED: Final = _STORAGE.condition(
    "PIF_PLUG_FAILED",
    WARNING,
    "A host cannot configure a VLAN or bond that other hosts have.",
    remedy="Fix the cause that the text gives, and run `vmpool network plug NETWORK`.",
    until="the host succeeds, or no longer has the network",
    link=Link.NETWORKS,
)
NETWORK_MTU_MISMATCH: Final = _STORAGE.condition(
    "NETWORK_MTU_MISMATCH",
    WARNING,
    "The bridges of one network have different "
    "[MTUs](../how-to/networks.md#mtu-and-jumbo-frames). The text lists them.",
    remedy="Give the bridge and its uplink the same MTU on all hosts.",
    until="the MTUs are equal, or a new alert lists other MTUs",
)
HOST_DRIFT_UNREPAIRED: Final = _STORAGE.condition(
    "HOST_DRIFT_UNREPAIRED",
    WARNING,
    "Running guests have lost their network, a filter or a limit, and their host cannot repair "
    "that. The text gives the cause and names the VMs.",
    remedy="See [Host state of running guests](host-state.md#faults-that-need-you).",
    until="the host reports that no running guest is affected, or has no guests",
)
DISK_MERGE_FAILED: Final = _STORAGE.condition(
    "DISK_MERGE_FAILED",
    WARNING,
    "A merge of unnecessary images lacks space, has failed three times, or is always interrupted. "
    "If it lacks space, the text gives the needed and the available amount.",
    remedy="See the [runbook](../how-to/runbook/disk-chains.md).",
    until="the merge succeeds, or is no longer needed",
)
DISK_MERGE_RISKY: Final = _STORAGE.notice(
    "DISK_MERGE_RISKY",
    WARNING,
    "An SR is short of space, or a chain is long, so guests merge disks although their QEMU can "
    "crash if another monitoring tool reads them meanwhile. It is repeated weekly.",
    remedy="See [Other monitoring tools](../how-to/monitoring.md#other-monitoring-tools).",
)
DISK_CHAIN_TOO_DEEP: Final = _STORAGE.condition(
    "DISK_CHAIN_TOO_DEEP",
    WARNING,
    "A disk chain has 20 images or more.",
    remedy="See the [runbook](../how-to/runbook/disk-chains.md).",
    until="the chain is shorter again, or the disk is deleted",
)
VM_DISK_LOST: Final = _STORAGE.condition(
    "VM_DISK_LOST",
    CRITICAL,
    "A disk of a VM has vanished with its SR or its host. The VM does not start, and is not "
    "replicated. Its other disks are still backed up.",
    remedy="See [If an SR is lost](../how-to/runbook/restore.md#if-an-sr-is-lost).",
    until="the disk returns, or a user accepts the loss",
    link=Link.VM_DEVICES,
)
VM_MAC_DUPLICATED: Final = _STORAGE.condition(
    "VM_MAC_DUPLICATED",
    WARNING,
    "Two running VMs have one MAC address in a network, so both lose packets. Once one of them is "
    "shut down, it does not start while the other runs.",
    remedy="`vmpool vif-list MAC=ADDRESS` lists their NICs. Give one of them another address.",
    until="only one running VM has the address",
    link=Link.VM_DEVICES,
)
SR_OVERCOMMITTED: Final = _STORAGE.condition(
    "SR_OVERCOMMITTED",
    WARNING,
    "The disks in an SR can grow beyond its capacity. If the SR fills up, guests that write to it "
    "are paused.",
    remedy="Run `vmpool sr usage SR`, and free or add space.",
    until="all disks fit",
)
SR_HOST_FENCED: Final = _STORAGE.condition(
    "SR_HOST_FENCED",
    WARNING,
    "A host is being fenced from a shared LUN, because it was declared dead, or has lost all paths "
    "and still has pending writes of a VM that is restarted elsewhere. The priority is 2 if the "
    "host must be confirmed to be off, because the LUN has no persistent reservations.",
    remedy="See the [runbook](../how-to/runbook/storage-fencing.md).",
    until="the host has a new key or has rebooted, or after the confirmation",
)
SR_RESERVATION_LOST: Final = _STORAGE.notice(
    "SR_RESERVATION_LOST",
    CRITICAL,
    "A shared LUN has lost a host's reservation key.",
    remedy="See the [runbook](../how-to/runbook/storage-fencing.md#the-lun-has-lost-its-keys).",
)
SR_WITHOUT_RESERVATIONS: Final = _STORAGE.condition(
    "SR_WITHOUT_RESERVATIONS",
    WARNING,
    "A shared LUN has no SCSI-3 persistent reservations, so only a fence agent or an operator can "
    "fence a failed host.",
    remedy="Enable reservations on the array, or configure a "
    "[fence agent](../how-to/fence-agents.md).",
    until="a host registers a key on the LUN",
)
SR_SCAN_INCOMPLETE: Final = _STORAGE.condition(
    "SR_SCAN_INCOMPLETE",
    WARNING,
    "A scan could not read the listed images of an SR. It has scanned the other images, but has "
    "not deleted any unused base image.",
    remedy="Repair or remove the images, and scan again.",
    until="a scan reads all images, or a new alert lists other images",
)
SR_OLDER_COPY: Final = _STORAGE.condition(
    "SR_OLDER_COPY",
    CRITICAL,
    "An SR was replaced by an older copy. Its disks cannot be started, backed up or merged.",
    remedy="[Bring the storage back, or accept the copy](../how-to/storage.md#restore-an-sr-from-a-copy).",
    until="the current storage is back, or the copy is accepted",
)
RESTORE_NEEDS_DECISION: Final = _STORAGE.condition(
    "RESTORE_NEEDS_DECISION",
    CRITICAL,
    "After a pool restore, the current image of a disk is not certain. Its VM cannot start.",
    remedy="[Choose an image](../how-to/runbook/restore.md#choose-the-image-of-a-disk).",
    until="the disk is verified or removed, or a new alert lists other candidates",
)
RESTORE_FOUND_IMAGES: Final = _STORAGE.notice(
    "RESTORE_FOUND_IMAGES",
    WARNING,
    "After a pool restore, an SR has images that the restored event log does not know.",
    remedy="[Read the report](../how-to/runbook/restore.md#read-the-report).",
)


_SECURITY: Final = Topic("Security")

FAILED_LOGIN_ATTEMPTS: Final = _SECURITY.notice(
    "FAILED_LOGIN_ATTEMPTS",
    WARNING,
    "Ten or more logins from one address have failed within an hour. The alert is raised at most "
    "once an hour.",
    remedy="Run `vmpool audit --type LoginFailed` for the address and the user names.",
)
HOST_EXCESSIVE_TRAFFIC: Final = _SECURITY.notice(
    "HOST_EXCESSIVE_TRAFFIC",
    CRITICAL,
    "A host sends far more traffic than an agent normally does.",
    remedy="[Its key may have been stolen](../explanation/security.md#compromised-hosts).",
)
VM_EXEMPTED_FROM_FRAME_FILTER: Final = _SECURITY.notice(
    "VM_EXEMPTED_FROM_FRAME_FILTER",
    WARNING,
    "A guest answers for the address of a host, master or storage server, so its VIFs "
    "[may use that address](../how-to/networks.md#exempt-a-vif).",
    remedy="Check that the VM really is that server.",
)
VM_CONNECTION_LIMIT_REACHED: Final = _SECURITY.notice(
    "VM_CONNECTION_LIMIT_REACHED",
    WARNING,
    "A NIC with security groups has as many connections as it may, so new ones were dropped.",
    remedy="Find their source, or [raise the limit](../how-to/security-groups.md#limits).",
)
VM_CONNECTIONS_NOT_COPIED: Final = _SECURITY.notice(
    "VM_CONNECTIONS_NOT_COPIED",
    WARNING,
    "A VM with security groups has migrated without all of its connections. One that the guest has "
    "opened continues when the guest next sends.",
    remedy="Check the guest's applications.",
)
HOST_PROTECTION_LAPSED: Final = _SECURITY.notice(
    "HOST_PROTECTION_LAPSED",
    WARNING,
    "Another program has removed a filter or a limit of running guests. The host restores it. The "
    "text names the VMs.",
    remedy="[Find that program](host-state.md#lapses-of-protection).",
)
UNSAFE_IMAGE: Final = _SECURITY.notice(
    "UNSAFE_IMAGE",
    CRITICAL,
    "A host refused to open an image that refers to files outside its SR.",
    remedy="See the [runbook](../how-to/runbook/unsafe-image.md).",
    link=Link.VM_DEVICES,
)


_CLEANUPS: Final = Topic("Cleanups")

CLEANUP_ENDED: Final = _CLEANUPS.information(
    "CLEANUP_ENDED",
    NOTE,
    "An overdue cleanup has succeeded, or is no longer necessary. The alert is not raised for "
    "cleanups that are not retried, and may be missing after a restart of the agent.",
)
CLEANUP_OVERDUE: Final = _CLEANUPS.condition(
    "CLEANUP_OVERDUE",
    WARNING,
    "A host has not completed a cleanup within a minute, or cannot retry a failed one. `about` is "
    "the [kind of cleanup](#kinds-of-cleanups), followed by the UUID of its VM or SR, if any. The "
    "priority is 2 for `thaw`, `switch_disks` and `save_vtpm`.",
    remedy="The text gives the cause and the remedy. If the cleanup is not retried, dismiss the "
    "alert afterwards.",
    resolved_by=(CLEANUP_ENDED,),
    until="a guest that was not thawed is halted",
)


_VMS: Final = Topic("VMs and schedules")

VM_CRASHED: Final = _VMS.notice(
    "VM_CRASHED",
    CRITICAL,
    "A guest has crashed.",
    remedy="See [crashes and hangs](../how-to/runbook/crashes-and-hangs.md).",
    link=Link.VM_OUTPUT,
)
VM_OOM_KILLED: Final = _VMS.notice(
    "VM_OOM_KILLED",
    CRITICAL,
    "A host has run out of memory, and the kernel's OOM killer has killed a guest.",
    remedy="See the [runbook](../how-to/runbook/out-of-memory.md).",
)
VM_WATCHDOG_RESET: Final = _VMS.notice(
    "VM_WATCHDOG_RESET",
    CRITICAL,
    "A guest stopped feeding its [watchdog](../how-to/configure-vms.md#watchdog), which has "
    "reset it.",
    remedy="Run `vmpool vm console VM --log` for its last output.",
    link=Link.VM_OUTPUT,
)
VM_GUEST_AGENT_RECOVERED: Final = _VMS.information(
    "VM_GUEST_AGENT_RECOVERED", NOTE, "An unresponsive guest agent responds again."
)
VM_GUEST_AGENT_UNRESPONSIVE: Final = _VMS.condition(
    "VM_GUEST_AGENT_UNRESPONSIVE",
    WARNING,
    "A guest agent that used to respond has been silent for five minutes, so the guest may hang.",
    remedy="Check the guest's console.",
    resolved_by=(VM_GUEST_AGENT_RECOVERED,),
    until="the VM is halted",
    link=Link.VM_CONSOLE,
)
VM_NOT_RESPONDING: Final = _VMS.condition(
    "VM_NOT_RESPONDING",
    CRITICAL,
    "A VM's [QEMU process has not responded](../how-to/runbook/crashes-and-hangs.md#vm-is-not-responding) "
    "for 30 s. The pool does not stop it, because stalled storage looks the same.",
    remedy="Repair the VM's storage if it is stalled. Otherwise run `vmpool vm stop VM --force`, "
    "and start the VM again.",
    until="QEMU responds again, or the VM is stopped or restarted",
)
VM_ASLEEP: Final = _VMS.condition(
    "VM_ASLEEP",
    WARNING,
    "A guest has [suspended itself to RAM](../how-to/runbook/crashes-and-hangs.md#sleeping-guests), so its "
    "services do not respond.",
    remedy="Open its console to wake it, and disable sleep in the guest.",
    until="the guest wakes or stops",
    link=Link.VM_CONSOLE,
)
VM_DISK_ERROR: Final = _VMS.condition(
    "VM_DISK_ERROR",
    CRITICAL,
    "A guest is paused because a disk has failed or its storage is full. The guest resumes "
    "automatically when the storage works again. It is restarted if its "
    "[NFS locks were revoked](../how-to/storage.md#revoked-locks-after-a-network-outage).",
    remedy="Repair the storage, or free some space.",
    until="the VM is no longer paused",
    link=Link.VM_DEVICES,
)
VM_STORAGE_RECOVERED: Final = _VMS.information(
    "VM_STORAGE_RECOVERED",
    ROUTINE,
    "A guest's stalled storage responds again, and the guest continues.",
)
VM_STORAGE_STALLED: Final = _VMS.condition(
    "VM_STORAGE_STALLED",
    CRITICAL,
    "A guest's storage has not responded for 10 s. The guest waits.",
    remedy="Check the storage server and the network.",
    until="that storage responds again, or the VM is stopped, restarted or migrated",
    link=Link.VM_DEVICES,
)
VM_MACHINE_TYPE_UNAVAILABLE: Final = _VMS.notice(
    "VM_MACHINE_TYPE_UNAVAILABLE",
    WARNING,
    "A VM was started with another [machine type](virtual-hardware.md#machine-type), because its "
    "host does not offer the VM's own.",
    remedy="Check that the guest works, and set the new machine type to keep it.",
)
VM_FILESYSTEM_OK: Final = _VMS.information(
    "VM_FILESYSTEM_OK", NOTE, "A full file system has space again, or is no longer monitored."
)
VM_FILESYSTEM_FULL: Final = _VMS.condition(
    "VM_FILESYSTEM_FULL",
    WARNING,
    "A [file system in a guest](../how-to/monitoring.md#memory-and-file-system-usage-in-guests) "
    "has reached `filesystem-full-percent`. `about` is the mount point.",
    remedy="Delete files in the guest, or enlarge its disk and the file system.",
    resolved_by=(VM_FILESYSTEM_OK,),
)
VM_DUPLICATE_ADDRESS_ENDED: Final = _VMS.information(
    "VM_DUPLICATE_ADDRESS_ENDED", NOTE, "A VM has no duplicate IP address any more."
)
VM_DUPLICATE_ADDRESS: Final = _VMS.condition(
    "VM_DUPLICATE_ADDRESS",
    WARNING,
    "A guest has the [same IP address](../how-to/monitoring.md#duplicate-ip-addresses) as another "
    "guest in its network.",
    remedy="Change the address in one of the guests.",
    resolved_by=(VM_DUPLICATE_ADDRESS_ENDED,),
)
VM_READINESS_TIMEOUT: Final = _VMS.condition(
    "VM_READINESS_TIMEOUT",
    WARNING,
    "A VM that [other VMs depend on](../how-to/high-availability.md#vm-startup-dependencies) did "
    "not respond in time after its start. The other VMs no longer wait for it.",
    remedy="Check the guest, and its settings `ready-port` and `ready-wait-s`.",
    until="the VM is found ready, or is halted",
)
VM_RESIZE_POSTPONED: Final = _VMS.condition(
    "VM_RESIZE_POSTPONED",
    WARNING,
    "A VM was started without its [pending size](../how-to/configure-vms.md#pending-changes).",
    remedy="Free capacity and reboot the VM.",
    until="the VM has no pending size",
)
VM_LIMITS_NOT_APPLIED: Final = _VMS.condition(
    "VM_LIMITS_NOT_APPLIED",
    WARNING,
    "A host could not change the [rate limits](../how-to/configure-vms.md#limit-the-bandwidth-and-iops) of a running "
    "guest. The text gives the reason. The pool retries, at least once per hour.",
    remedy="Remove the cause, or remove the limit.",
    until="the limits are applied, or the VM is stopped",
    link=Link.VM_DEVICES,
)
TIME_ZONE_UNKNOWN: Final = _VMS.condition(
    "TIME_ZONE_UNKNOWN",
    WARNING,
    "A schedule uses a [time zone](../how-to/configure-vms.md#time-zones) that the leader does not "
    "know. The alert is repeated daily.",
    remedy="Update the `tzdata` package on the leader's machine.",
    until="the leader knows the zone, or no schedule uses it",
)
VM_SCHEDULE_FAILED: Final = _VMS.notice(
    "VM_SCHEDULE_FAILED",
    WARNING,
    "A [scheduled start or shutdown](../how-to/configure-vms.md#schedules) has failed. The text gives the "
    "reason.",
    remedy="Start the VM or shut it down yourself.",
)
VMSS_SNAPSHOT_FAILED: Final = _VMS.condition(
    "VMSS_SNAPSHOT_FAILED",
    WARNING,
    "A [snapshot schedule](../how-to/configure-vms.md#schedules) could not take a snapshot of a VM, or could "
    "not delete an old one.",
    remedy="Fix the error that the text gives.",
    until="the schedule takes another snapshot of the VM, is disabled, or no longer includes the "
    "VM",
)
VMSS_WITHOUT_VMS: Final = _VMS.condition(
    "VMSS_WITHOUT_VMS",
    WARNING,
    "A [snapshot schedule](../how-to/configure-vms.md#schedules) was due, but has no VMs.",
    remedy="Add VMs to the schedule, or disable it.",
    until="the schedule has a VM, or is disabled",
)
VMSS_SNAPSHOT_MISSED_EVENT: Final = _VMS.notice(
    "VMSS_SNAPSHOT_MISSED_EVENT",
    WARNING,
    "A snapshot schedule has missed several runs.",
    remedy="If its runs take too long, choose a longer interval.",
)


_REPLICATION: Final = Topic("Replication and disaster recovery")

VM_FAILED_OVER: Final = _REPLICATION.notice(
    "VM_FAILED_OVER",
    WARNING,
    "A VM has failed over to its [replica on another host](../how-to/replicate-vms.md), or "
    "[from a lost pool](../how-to/replicate-vms.md#replicate-to-a-second-site). The text gives "
    "the time of the replica. After a planned failover from another pool, the priority is 5.",
    remedy="Check which data the VM has lost.",
    link=Link.VM_SNAPSHOTS,
)
VM_FAILOVER_NEEDS_APPROVAL: Final = _REPLICATION.condition(
    "VM_FAILOVER_NEEDS_APPROVAL",
    WARNING,
    "A failover to the VM's replica would lose more data than `--max-loss` allows.",
    remedy="Decide whether to fail over with `vmpool vm failover VM`, or to wait for the VM's "
    "host.",
    until="the VM has failed over or is started, or the replica is deleted",
)
VM_REPLICATION_OVERDUE: Final = _REPLICATION.condition(
    "VM_REPLICATION_OVERDUE",
    WARNING,
    "A VM's replica on another host or [in another pool](../how-to/replicate-vms.md#replicate-to-a-second-site) "
    "is too old to protect the VM, or is lost.",
    remedy="Fix the cause that the text gives, or choose a longer interval.",
    until="a new replica is complete, or the replication is stopped",
)
SITE_REPLICAS_REFUSED: Final = _REPLICATION.condition(
    "SITE_REPLICAS_REFUSED",
    CRITICAL,
    "An SR's free space is below a tenth of its size, or below its "
    "[reserve](storage.md#free-space). The pool accepts no more replicas from "
    "[other pools](../how-to/replicate-vms.md#protection-against-a-compromised-primary-site), and "
    "does not delete any replica early. The alert is sent at most once a day.",
    remedy="Free or add space.",
    until="the SR has enough space, or the pool holds no replicas of other pools",
)
VM_SWITCHED_OVER: Final = _REPLICATION.notice(
    "VM_SWITCHED_OVER",
    WARNING,
    "The recovery site has [requested a switchover](../how-to/replicate-vms.md#fail-over-to-the-second-site). The VM "
    "is shut down in this pool, and fails over to that site.",
    remedy="Check that the switchover was intended.",
)
SITE_CLOCK_SKEW: Final = _REPLICATION.condition(
    "SITE_CLOCK_SKEW",
    WARNING,
    "The clock of [another pool](../how-to/replicate-vms.md#replicate-to-a-second-site) differs "
    "from this pool's clock by more than a minute.",
    remedy="Check the time synchronization of both pools with `vmpool doctor`.",
    until="a replication finds that the clocks agree, or no VM is replicated to that pool",
)
VM_SITE_FAILOVER_FAILED: Final = _REPLICATION.condition(
    "VM_SITE_FAILOVER_FAILED",
    WARNING,
    "The failover of another pool's VM has failed.",
    remedy="Fix the cause that the text gives, and repeat the failover.",
    resolved_by=(VM_FAILED_OVER,),
)
VM_TEST_FAILOVER_PASSED: Final = _REPLICATION.information(
    "VM_TEST_FAILOVER_PASSED",
    ROUTINE,
    "The replica of another pool's VM has booted in a test failover.",
)
VM_TEST_FAILOVER_FAILED: Final = _REPLICATION.condition(
    "VM_TEST_FAILOVER_FAILED",
    WARNING,
    "The replica of another pool's VM did not boot in a test failover.",
    remedy="Fix the cause that the text gives, and repeat the test.",
    resolved_by=(VM_TEST_FAILOVER_PASSED,),
)


_BACKUPS: Final = Topic("Backups")

VM_BACKED_UP: Final = _BACKUPS.information(
    "VM_BACKED_UP",
    ROUTINE,
    "A VM was backed up. When the backups of a schedule succeed again after a failure, the alert "
    "is also raised for the pool, with priority 4.",
)
VM_BACKUP_FAILED: Final = _BACKUPS.condition(
    "VM_BACKUP_FAILED",
    WARNING,
    "One VM or all VMs could not be [backed up](../how-to/back-up-vms.md). `about` is the name of "
    "the schedule.",
    remedy="Fix the cause that the text gives, and repeat the backup under the same schedule.",
    resolved_by=(VM_BACKED_UP,),
    until="its named schedule is removed, or the alert is a day old and its schedule does not "
    "repeat the backup",
    link=Link.BACKUPS,
)
VM_BACKUP_OVERDUE: Final = _BACKUPS.condition(
    "VM_BACKUP_OVERDUE",
    WARNING,
    "A VM has [no recent backup](../how-to/back-up-vms.md#missing-backups). `about` is the name of "
    "the schedule.",
    remedy="Check whether the backup is still running, or has failed.",
    until="the VM has a new backup, or the pool has no schedule",
    link=Link.BACKUPS,
)
VM_BACKUP_SCHEDULE_EMPTY: Final = _BACKUPS.condition(
    "VM_BACKUP_SCHEDULE_EMPTY",
    WARNING,
    "The tags and VMs that a backup schedule [selects](../how-to/back-up-vms.md#select-vms) match "
    "no VM. `about` is the name of the schedule.",
    remedy="Correct the schedule's selection, tag the VMs, or remove the schedule.",
    until="the schedule covers a VM, or is removed",
    link=Link.BACKUPS,
)
VM_BACKUP_UNSCHEDULED: Final = _BACKUPS.condition(
    "VM_BACKUP_UNSCHEDULED",
    WARNING,
    "A VM has [lost its last backup schedule](../how-to/back-up-vms.md#missing-backups), for "
    "example with a tag or in a failover. `about` is the name of that schedule.",
    remedy="Add the VM to a schedule. Dismiss the alert if the VM needs no backups.",
    until="that schedule, or any schedule with a time, covers the VM",
    link=Link.BACKUPS,
)
VM_BACKUP_MANY_UNSCHEDULED: Final = _BACKUPS.condition(
    "VM_BACKUP_MANY_UNSCHEDULED",
    WARNING,
    "The text names further VMs that have lost their last backup schedule, while 50 "
    "`VM_BACKUP_UNSCHEDULED` alerts are active.",
    remedy="Add the VMs to a schedule. Dismiss the alert if they need no backups.",
    until="these VMs are covered again, or have their own alerts",
    link=Link.BACKUPS,
)
VM_BACKUP_TOO_SLOW: Final = _BACKUPS.condition(
    "VM_BACKUP_TOO_SLOW",
    WARNING,
    "A scheduled backup run takes longer than the interval of its schedule.",
    remedy="Change the [setting](../how-to/back-up-vms.md#concurrency-and-bandwidth-limits) that "
    "the text names.",
    until="a run ends before the next one is due",
    link=Link.BACKUPS,
)
VM_BACKUP_DAMAGE_CLEARED: Final = _BACKUPS.information(
    "VM_BACKUP_DAMAGE_CLEARED", NOTE, "The damaged backups of a VM were deleted or repaired."
)
VM_BACKUP_DAMAGED: Final = _BACKUPS.condition(
    "VM_BACKUP_DAMAGED",
    WARNING,
    "A backup of the VM is damaged. The text names the backup and the affected restore points. "
    "The alert is repeated daily while an unreadable backup blocks retention. It stays active if "
    "the VM is destroyed.",
    remedy="See "
    "[restoring from a damaged backup](../how-to/back-up-vms.md#restore-from-a-damaged-backup).",
    resolved_by=(VM_BACKUP_DAMAGE_CLEARED,),
    until="the VM is destroyed, the alert is a day old, and no schedule has a damaged backup of it",
    link=Link.BACKUPS,
    outlives_object=True,
)
VM_BACKUP_ITEM_SKIPPED: Final = _BACKUPS.notice(
    "VM_BACKUP_ITEM_SKIPPED",
    WARNING,
    "An item in a backup target could not be read or deleted, a busy target has delayed a prune "
    "for days, a target has backups of another pool, a backup or its pin has disappeared, a "
    "backup lacks a lost disk, or a repository on S3 is damaged or had another password than "
    "its schedule.",
    remedy="See "
    "[damaged and unreadable items](../how-to/back-up-vms.md#damaged-and-unreadable-items).",
    link=Link.BACKUPS,
)
VM_BACKUP_WINDOWS_STEP: Final = _BACKUPS.notice(
    "VM_BACKUP_WINDOWS_STEP",
    NOTE,
    "A backup schedule covers a Windows VM for the first time.",
    remedy="[Set `VssOption`](../how-to/windows.md#backups-inside-the-guest) in the guest.",
)
VM_BACKUP_SCRUB_OVERDUE: Final = _BACKUPS.condition(
    "VM_BACKUP_SCRUB_OVERDUE",
    WARNING,
    "Backups have not been [scrubbed](../how-to/back-up-vms.md#scrub-backups) for more than a "
    "month.",
    remedy="Run `vmpool backup scrub` to see why.",
    until="no scrub of the schedule is overdue",
    link=Link.BACKUPS,
)
VM_BACKUP_SCRUB_TOO_SLOW: Final = _BACKUPS.condition(
    "VM_BACKUP_SCRUB_TOO_SLOW",
    WARNING,
    "The rate limit is too low to [scrub](../how-to/back-up-vms.md#scrub-backups) all backups of "
    "a schedule every three weeks.",
    remedy="Raise the pool setting `backup-scrub-mbit`.",
    until="the rate limit suffices",
    link=Link.BACKUPS,
)
VM_BACKUP_BOOT_TEST_PASSED: Final = _BACKUPS.information(
    "VM_BACKUP_BOOT_TEST_PASSED", ROUTINE, "A backup has passed its boot test."
)
VM_BACKUP_BOOT_TEST_FAILED: Final = _BACKUPS.condition(
    "VM_BACKUP_BOOT_TEST_FAILED",
    WARNING,
    "A backup has failed its boot test.",
    remedy="Fix the cause that the text gives, and repeat the test.",
    resolved_by=(VM_BACKUP_BOOT_TEST_PASSED,),
    link=Link.BACKUPS,
)
VM_BACKUPS_COPIED: Final = _BACKUPS.information(
    "VM_BACKUPS_COPIED", ROUTINE, "The backups were copied to an off-site repository."
)


_LIFE_CYCLE: Final = Topic("Life cycle of VMs")

VM_IMPORTED: Final = _LIFE_CYCLE.information(
    "VM_IMPORTED",
    ROUTINE,
    "The text lists the parts that were omitted from a restored or imported VM.",
)
VM_SETTINGS_ADJUSTED: Final = _LIFE_CYCLE.information(
    "VM_SETTINGS_ADJUSTED",
    ROUTINE,
    "The text lists the values that an import, a restore or a failover has changed or removed.",
)
SETTING_HAS_NO_EFFECT: Final = _LIFE_CYCLE.information(
    "SETTING_HAS_NO_EFFECT",
    ROUTINE,
    "A client has set a value that vmpool [only stores](xenapi.md#settings-without-an-effect).",
)
VM_IMPORTED_WITHOUT_MEMORY: Final = _LIFE_CYCLE.information(
    "VM_IMPORTED_WITHOUT_MEMORY", ROUTINE, "An imported VM was suspended when it was exported."
)
VM_SHUTDOWN: Final = _LIFE_CYCLE.condition(
    "VM_SHUTDOWN",
    ROUTINE,
    "A VM has stopped. The alert is active, with priority 4, only if the VM stopped with its host.",
    remedy="Start the VM on another host.",
    until="the VM is started",
)
VM_STARTED: Final = _LIFE_CYCLE.information("VM_STARTED", ROUTINE, "A VM was started.")
VM_REBOOTED: Final = _LIFE_CYCLE.information("VM_REBOOTED", ROUTINE, "A VM was rebooted.")
VM_PAUSED: Final = _LIFE_CYCLE.information("VM_PAUSED", ROUTINE, "A VM was paused.")
VM_UNPAUSED: Final = _LIFE_CYCLE.information("VM_UNPAUSED", ROUTINE, "A VM was unpaused.")
VM_SUSPENDED: Final = _LIFE_CYCLE.information("VM_SUSPENDED", ROUTINE, "A VM was suspended.")
VM_RESUMED: Final = _LIFE_CYCLE.information("VM_RESUMED", ROUTINE, "A VM was resumed.")
VM_MIGRATED: Final = _LIFE_CYCLE.information("VM_MIGRATED", ROUTINE, "A VM was migrated.")
VM_SNAPSHOTTED: Final = _LIFE_CYCLE.information("VM_SNAPSHOTTED", ROUTINE, "A VM was snapshotted.")

TOPICS: Final = (
    _HOSTS,
    _MASTERS,
    _SYSTEM,
    _STORAGE,
    _SECURITY,
    _CLEANUPS,
    _VMS,
    _REPLICATION,
    _BACKUPS,
    _LIFE_CYCLE,
)
ALERT_TYPES: Final = {each.name: each for topic in TOPICS for each in topic.types}
