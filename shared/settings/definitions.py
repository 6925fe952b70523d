"""The definitions of all settings, which are the `other_config` keys that vmpool interprets.

All code that reads or writes a setting uses its definition here. `vmpool pool set`, the web UI's
form, the API's validation and docs/reference/settings.md are derived from this table.

A key consists of lower-case words joined by hyphens, and ends in its unit. Settings that XenServer
or Xen Orchestra also has use its names. The keys for replication to other pools are defined
separately, in shared/xenapi/vm_keys.py.
"""

import re
from collections.abc import Callable
from dataclasses import replace
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Final

from shared.limits.names import (
    is_guest_address,
    is_mail_address,
    is_pci_address,
    is_server,
    is_uuid,
)
from shared.limits.ranges import (
    LOCK_RELEASE_RANGE,
    MIGRATION_STALL_RANGE,
    PORT_RANGE,
    POSTPONEMENT_RANGE,
    READY_WAIT_RANGE,
    REPLICATION_INTERVAL_RANGE,
    RETENTION_DAYS_RANGE,
    RTO_RANGE,
    STORAGE_LOSS_DELAY_RANGE,
    Range,
)
from shared.settings.values import (
    RECURRENCE,
    TIME,
    WINDOW,
    Setting,
    ValueType,
    count_of,
    fraction_from,
    integer_within,
    one_of,
    text_matching,
)
from shared.xenapi.vm_keys import LOGIN_USER_KEY, STANDS_FOR, STATIC_ADDRESS_KEY

NEEDS_MAX: Final = 16
PCI_REQUESTS_MAX: Final = 16
SHARED_ADDRESSES_MAX: Final = 32
PARALLEL_DISKS_MAX: Final = 255
# Each concurrent job is a process on the leader's machine.
PARALLEL_COPIES_MAX: Final = 16


def _is_pattern(text: str) -> bool:
    import re2  # noqa: PLC0415 - the CLI must start quickly

    options = re2.Options()
    options.log_errors = False
    try:
        re2.compile(text.encode(), options)
    except re2.error:
        return False
    return True


def _split_list(text: str) -> tuple[str, ...]:
    return tuple(each.strip() for each in text.split(",") if each.strip())


def _read_pci_addresses(text: str) -> tuple[str, ...]:
    """Return the addresses in their full form. Xen Orchestra puts "0/" before each."""
    found = (re.sub(r"^[0-9]{1,3}/", "", each).lower() for each in _split_list(text))
    return tuple(f"0000:{each}" if each.count(":") == 1 else each for each in found)


def _is_pci_list(entries: tuple[str, ...], is_valid: Callable[[str], bool]) -> bool:
    return len(entries) <= PCI_REQUESTS_MAX and all(map(is_valid, entries))


def _parse_mail_addresses(text: str) -> tuple[str, ...]:
    found = _split_list(text)
    if not all(map(is_mail_address, found)):
        raise ValueError(text)
    return found


def _parse_subnets(text: str) -> tuple[IPv4Network | IPv6Network, ...]:
    found = _split_list(text)
    if len(found) > SHARED_ADDRESSES_MAX:
        raise ValueError(text)
    return tuple(ip_network(each, strict=False) for each in found)


def _parse_port(text: str) -> int:
    if int(text) not in PORT_RANGE:
        raise ValueError(text)
    return int(text)


def _parse_parallel_copies(text: str) -> int:
    if not 0 < int(text) <= PARALLEL_COPIES_MAX:
        raise ValueError(text)
    return int(text)


# A stored list with an invalid entry still applies. Otherwise a typo in `allowed-hosts` of a new VM
# would let it run anywhere.
_HOSTS: Final = ValueType(
    "comma-separated host UUIDs",
    _split_list,
    is_settable=lambda text: all(map(is_uuid, _split_list(text))),
)
_TEXT: Final = text_matching(str.isprintable, "text")

# --- where VMs run

FAILBACK_DELAY: Final = Setting(
    key="return-after-s",
    values=integer_within(POSTPONEMENT_RANGE),
    default=600,
    doc="the time for which a host must be healthy, and a VM must not have moved, before the VM "
    "migrates back to its preferred host; 0 disables failback",
)
BALANCE: Final = Setting(
    key="balance",
    values=one_of("off", "recommend", "auto"),
    default="recommend",
    doc="the response to a host whose CPUs stay overloaded: none, a recommended migration, or an "
    "automatic migration",
)
BALANCE_ABOVE: Final = Setting(
    key="balance-above",
    values=fraction_from(0.5, example=0.85),
    default=0.85,
    doc="a host is overloaded once its guests have used more than this share of its CPUs for "
    "15 minutes",
)
VM_BALANCE: Final = Setting(
    key=BALANCE.key,
    classes=("VM",),
    values=one_of("on", "off"),
    default="on",
    doc="whether load balancing may migrate the VM; setting `on` also releases it from a host "
    "that a user chose",
)
GUESTS_AT_HOST_STOP: Final = Setting(
    key="guests-at-host-stop",
    values=one_of("migrate", "suspend", "shutdown"),
    default="migrate",
    doc="the default action for VMs when their host reboots or shuts down",
)
EVACUATION_MOVES_DISKS: Final = Setting(
    key="evacuation-moves-disks",
    values=one_of("on", "off"),
    default="off",
    doc="whether reboots, updates and other unattended evacuations copy the local "
    "disks of running VMs to other hosts",
)
HA_STORM_FRACTION: Final = Setting(
    key="ha-storm-share",
    values=fraction_from(0, example=0.5),
    default=0.5,
    doc="if more than this share of the hosts become unreachable together, HA restarts "
    "wait for them to return; 1 disables the wait",
)
STORAGE_LOSS: Final = Setting(
    key="ha-storage-loss",
    values=one_of("alert", "restart"),
    default="restart",
    doc="the response when a live host loses access to the storage of protected VMs: only an "
    "alert, or also a restart on another host if their pending writes can be fenced",
)
STORAGE_LOSS_DELAY: Final = Setting(
    key="ha-storage-loss-delay-s",
    values=integer_within(STORAGE_LOSS_DELAY_RANGE),
    default=300,
    doc="how long a host must be without its storage, while another host has working access, "
    "before its protected VMs are restarted",
)
PREFERRED_HOSTS: Final = Setting(
    key="preferred-hosts",
    classes=("VM",),
    values=_HOSTS,
    default=(),
    doc="the hosts on which the VM runs if possible, in order of preference after `affinity`",
)
ALLOWED_HOSTS: Final = Setting(
    key="allowed-hosts",
    classes=("VM",),
    values=_HOSTS,
    default=(),
    doc="the only hosts on which the VM may run; by default, all hosts",
)
PCI_ADDRESSES: Final = Setting(
    key="pci",
    classes=("VM",),
    values=ValueType(
        f"up to {PCI_REQUESTS_MAX} comma-separated PCI addresses, such as 0000:03:00.0",
        _read_pci_addresses,
        is_settable=lambda text: _is_pci_list(_read_pci_addresses(text), is_pci_address),
    ),
    default=(),
    doc="the host's PCI devices that the VM gets at its next start, in addition to `PCI_bus`",
)
PCI_GROUPS: Final = Setting(
    key="pci-groups",
    classes=("VM",),
    values=ValueType(
        f"up to {PCI_REQUESTS_MAX} comma-separated UUIDs of PCI groups",
        _split_list,
        is_settable=lambda text: _is_pci_list(_split_list(text), is_uuid),
    ),
    default=(),
    doc="the PCI groups from which the VM gets a device at its next start, one for each entry",
)

# --- migrations

MIGRATION_NETWORK: Final = Setting(
    key="xo:migrationNetwork",
    values=text_matching(
        str.isprintable, "a network's UUID; `vmpool pool set` also takes its name"
    ),
    default="",
    doc="the network for migrations and replication between hosts; by default, the hosts use their "
    "management addresses",
)
MIGRATION_RATE: Final = Setting(
    key="migration-rate-mib",
    values=count_of("MiB/s"),
    default=0,
    doc="the rate limit for each migration or copy to another host, over its memory and disks; 0 is "
    "unlimited",
)
MIGRATION_STALL_TIMEOUT: Final = Setting(
    key="migration-stall-timeout-s",
    values=integer_within(MIGRATION_STALL_RANGE),
    default=600,
    doc="the time without progress after which a live migration is cancelled; the guest keeps "
    "running on its host",
)

# --- when VMs start and stop

START_AT: Final = Setting(
    key="start-at",
    classes=("VM",),
    values=RECURRENCE,
    default=None,
    doc="when the pool starts the VM, if it is halted",
)
STOP_AT: Final = Setting(
    key="stop-at",
    classes=("VM",),
    values=RECURRENCE,
    default=None,
    doc="when the pool shuts the VM down, if it is running",
)
NEEDS: Final = Setting(
    key="needs",
    classes=("VM",),
    values=ValueType(
        f"up to {NEEDS_MAX} comma-separated VM UUIDs",
        _split_list,
        is_settable=lambda text: (
            len(_split_list(text)) <= NEEDS_MAX and all(map(is_uuid, _split_list(text)))
        ),
    ),
    default=(),
    doc="the VMs that this VM depends on; the pool starts it once they are ready, and stops "
    "it before them",
)
READY_PORT: Final[Setting[int | None]] = Setting(
    key="ready-port",
    classes=("VM",),
    values=ValueType(f"a port number from {PORT_RANGE}", _parse_port, range=PORT_RANGE),
    default=None,
    doc="the TCP port that is open once the VM has booted; by default, `needs` waits for the "
    "guest agent and backup checks try 22 and 3389",
)
READY_ADDRESS: Final = Setting(
    key="ready-address",
    classes=("VM",),
    values=text_matching(is_guest_address, "an IP address"),
    default="",
    doc="the address at which the host probes `ready-port` for dependent VMs; by default, "
    "the addresses that the guest agent reports",
)
LOGIN_USER: Final = Setting(
    key=LOGIN_USER_KEY,
    classes=("VM",),
    values=_TEXT,
    default="",
    doc="the guest's user in the `ssh` command that clients show; changing it does not affect "
    "the guest",
)
STATIC_ADDRESS: Final = Setting(
    key=STATIC_ADDRESS_KEY,
    classes=("VM",),
    values=text_matching(
        lambda text: all(
            is_guest_address(re.sub(r"@[1-9][0-9]?$", "", x)) for x in text.split(" ")
        ),
        "IP addresses, separated by spaces; `ADDRESS@1` for the second NIC",
    ),
    default="",
    doc="the guest's static addresses, which no new VM gets in their networks; clients show the "
    "first NIC's while no guest agent reports any; changing it does not affect the guest",
)
READY_WAIT: Final = Setting(
    key="ready-wait-s",
    classes=("VM",),
    values=integer_within(READY_WAIT_RANGE),
    default=300,
    doc="how long after the VM's start its dependent VMs wait for it to become ready",
)
RTO: Final = Setting(
    key="rto-s",
    classes=("VM",),
    values=integer_within(RTO_RANGE),
    default=0,
    doc="the recovery time objective: the longest acceptable downtime after a host failure, "
    "with which the failover forecast compares its result; 0 sets no objective",
)
LOCK_RELEASE: Final = Setting(
    key="lock-release-s",
    classes=("SR",),
    values=integer_within(LOCK_RELEASE_RANGE),
    default=90,
    doc="how long the SR's file server retains the disk locks of a failed host; only simulations "
    "and forecasts use this value",
)
LIVE_PULL: Final = Setting(
    key="live-pull",
    values=one_of("auto", "on", "off"),
    default="auto",
    doc="whether a running guest merges the last backing image into its disk, which can crash QEMU "
    "before 10.0.10; with `auto`, such a guest does so only if space is short or its chain is long",
)

# --- replicas and backups

REPLICATION_INTERVAL: Final = Setting(
    key="replication-every-s",
    values=count_of("seconds", REPLICATION_INTERVAL_RANGE.maximum),
    default=0,
    doc="the interval at which all running VMs are replicated to another host, where possible; 0 "
    "replicates only VMs with their own policy",
)
REPLICATION_RATE: Final = Setting(
    key="replication-rate-mib",
    values=count_of("MiB/s"),
    default=0,
    doc="the rate limit for each replication to another host; 0 is unlimited",
)
REPLICA_RETENTION: Final = Setting(
    key="replication-keep-days",
    values=count_of("days", RETENTION_DAYS_RANGE.maximum),
    default=7,
    doc="the retention of the replica of a destroyed VM",
)
LOST_DISK_RETENTION: Final = Setting(
    key="replication-keep-lost-days",
    values=count_of("days", RETENTION_DAYS_RANGE.maximum),
    default=0,
    doc="the retention of a VM's disks on a failed host after a failover to its "
    "replica; 0 retains them indefinitely",
)
SITE_REPLICATION_RATE: Final = Setting(
    key="site-replication-mbit",
    values=count_of("Mbit/s"),
    default=0,
    doc="the total rate limit for replication to other pools; 0 is unlimited",
)
BACKUP_RATE: Final = Setting(
    key="backup-mbit",
    values=count_of("Mbit/s"),
    default=0,
    doc="the rate limit for the backup of each VM, over all its disks; 0 is unlimited",
)
NIC_CONNECTIONS: Final = Setting(
    key="nic-connections",
    values=integer_within(Range(100, 1_000_000)),
    default=16_384,
    doc="the most connections that each NIC with security groups can have",
)
SCRUB_RATE: Final = Setting(
    key="backup-scrub-mbit",
    values=count_of("Mbit/s"),
    default=400,
    doc="the read rate limit for the scrub of each schedule's backups; 0 is unlimited",
)
PARALLEL_DISKS: Final = Setting(
    key="parallel-disks",
    values=count_of("disks", PARALLEL_DISKS_MAX),
    default=2,
    doc="the number of disks of one VM that are backed up, restored or sent to another pool concurrently",
)
PARALLEL_COPIES: Final = Setting(
    key="parallel-copies",
    values=ValueType(
        f"a number of VMs from 1 to {PARALLEL_COPIES_MAX}",
        _parse_parallel_copies,
        range=Range(1, PARALLEL_COPIES_MAX),
    ),
    default=2,
    doc="the number of VMs that are concurrently replicated to other pools, or backed up by each "
    "schedule; unless it is set, up to 8 are backed up, and to S3 2 by each master",
)
SITE_REPLICA_RETENTION: Final = Setting(
    key="site-replica-keep-hours",
    classes=("pool", "subject"),
    values=count_of("hours", 24 * RETENTION_DAYS_RANGE.maximum),
    default=0,
    doc="the minimum retention of complete replicas of other pools' VMs, even if those pools "
    "delete them; on an account, it applies to that pool's replicas",
)
SITE_HANDOVER: Final = Setting(
    key="site-handover",
    values=one_of("allowed", "refused"),
    default="allowed",
    doc="whether another pool may request the switchover of a VM that is replicated to it",
)
BACKUP_EXPECT: Final = Setting(
    key="backup-expect",
    classes=("VM",),
    values=replace(_TEXT, takes="a regular expression in RE2's syntax", is_settable=_is_pattern),
    default="",
    doc="the text console output that shows a successful boot in a backup check; by default, `login:`",
)
COUNTERPART: Final = Setting(
    key=STANDS_FOR,
    classes=("network",),
    values=_TEXT,
    default="",
    doc="the name or UUID of a network in another pool whose VMs are connected to this network",
)

# --- alerts

MAINTENANCE: Final = Setting(
    key="maintenance-window",
    classes=("pool", "host", "VM"),
    values=WINDOW,
    default=None,
    doc="the period in which alerts about the object are recorded but not sent; set by "
    "`vmpool alert silence`",
)
FILESYSTEM_FULL: Final = Setting(
    key="filesystem-full-percent",
    classes=("pool", "VM"),
    values=integer_within(Range(0, 100)),
    default=90,
    doc="the usage at which a guest's file system raises an alert; 0 disables the alert, and a "
    "VM's value overrides the pool's",
)
SHARED_ADDRESSES: Final = Setting(
    key="shared-addresses",
    classes=("VM", "network"),
    values=ValueType(
        f"up to {SHARED_ADDRESSES_MAX} comma-separated IP addresses or subnets", _parse_subnets
    ),
    default=(),
    doc="the addresses that several VMs use on purpose, as with VRRP, and that raise no alert",
)
RECIPIENTS: Final = Setting(
    key="mail-destination",
    values=ValueType("comma-separated mail addresses", _parse_mail_addresses),
    default=(),
    doc="the recipients of alert mails",
)
MAIL_SERVER: Final = Setting(
    key="ssmtp-mailhub",
    values=text_matching(is_server, "a server, such as mail.example.org:587"),
    default="",
    doc="the SMTP server for alert mails; by default, the one on the master's machine",
)
MAIL_MIN_PRIORITY: Final = Setting(
    key="mail-min-priority",
    values=one_of("1", "2", "3", "4", "5"),
    default="4",
    doc="the lowest priority of alerts that are sent; 1 is the most urgent",
)
SENDER: Final = Setting(
    key="mail-sender",
    values=text_matching(is_mail_address, "a mail address"),
    default="",
    doc="the sender address of alert mails; by default, the first recipient",
)
MAIL_USER: Final = Setting(
    key="mail-user",
    values=_TEXT,
    default="",
    doc="the user name for the SMTP server; by default, no login",
)
SECURITY: Final = Setting(
    key="mail-security",
    values=one_of("starttls", "tls", "offered", "none"),
    default="",
    doc="the encryption of the SMTP connection; the default is `starttls` with a user, and "
    "otherwise `offered` (STARTTLS if the server supports it); on port 465, both use TLS from the start",
)
SUMMARY_AT: Final = Setting(
    key="mail-summary-at",
    values=TIME,
    default=None,
    doc="the time (optionally with a zone) of a daily summary mail about hosts, VMs, full "
    "storage and the day's alerts; by default, none is sent",
)


# --- internal keys, which vmpool writes itself


def _internal_key(key: str, *classes: str, doc: str) -> Setting[str]:
    return Setting(key=key, classes=classes, values=_TEXT, default="", doc=doc, is_internal=True)


ALERT_SECRETS: Final = _internal_key(
    "alert-secrets",
    "pool",
    doc="the alert secrets that are configured; masters store the secrets outside the event log",
)
BACKUPS_WITH_SECRETS: Final = _internal_key(
    "backup-secrets",
    "pool",
    doc="the backup schedules that have secrets; `-` is the unnamed schedule",
)
RESTARTS_UNTIL: Final = Setting(
    key="restarts-until",
    values=ValueType("a Unix time", int),
    default=0,
    doc="the end of a planned restart of services, during which hosts keep their guests "
    "longer without a lease",
    is_internal=True,
)
EVACUATED_FOR_UPDATE: Final = _internal_key(
    "moved-for-update", "host", doc="the host's VMs were migrated away while its machine is updated"
)
INSTALLATION: Final = _internal_key(
    "installation",
    "pool",
    doc="the number, version and machines of an update's installation request that may be running",
)
PAUSED_FOR_PATCH: Final = _internal_key(
    "paused-for-patch",
    "pool",
    doc="the Unix times at which a user's pause of HA and that of a patch run end",
)
DISK_SCOPE: Final = _internal_key(
    "scope",
    "VDI",
    doc="the tag, folder or group whose users have access to the disk while it belongs to no VM",
)

SETTINGS: Final[tuple[Setting[object], ...]] = (
    FAILBACK_DELAY,
    BALANCE,
    BALANCE_ABOVE,
    GUESTS_AT_HOST_STOP,
    EVACUATION_MOVES_DISKS,
    HA_STORM_FRACTION,
    STORAGE_LOSS,
    STORAGE_LOSS_DELAY,
    MIGRATION_NETWORK,
    MIGRATION_RATE,
    MIGRATION_STALL_TIMEOUT,
    LIVE_PULL,
    REPLICATION_INTERVAL,
    REPLICATION_RATE,
    REPLICA_RETENTION,
    LOST_DISK_RETENTION,
    SITE_REPLICATION_RATE,
    BACKUP_RATE,
    NIC_CONNECTIONS,
    SCRUB_RATE,
    PARALLEL_DISKS,
    PARALLEL_COPIES,
    SITE_REPLICA_RETENTION,
    SITE_HANDOVER,
    MAINTENANCE,
    FILESYSTEM_FULL,
    RECIPIENTS,
    MAIL_SERVER,
    MAIL_MIN_PRIORITY,
    SENDER,
    MAIL_USER,
    SECURITY,
    SUMMARY_AT,
    PREFERRED_HOSTS,
    ALLOWED_HOSTS,
    PCI_ADDRESSES,
    PCI_GROUPS,
    VM_BALANCE,
    START_AT,
    STOP_AT,
    NEEDS,
    READY_PORT,
    READY_ADDRESS,
    READY_WAIT,
    LOGIN_USER,
    STATIC_ADDRESS,
    RTO,
    BACKUP_EXPECT,
    SHARED_ADDRESSES,
    LOCK_RELEASE,
    COUNTERPART,
    ALERT_SECRETS,
    BACKUPS_WITH_SECRETS,
    RESTARTS_UNTIL,
    EVACUATED_FOR_UPDATE,
    INSTALLATION,
    PAUSED_FOR_PATCH,
    DISK_SCOPE,
)


def settings_of(class_name: str) -> tuple[Setting[object], ...]:
    """Return the settings that users can set on objects of a XenAPI class."""
    return tuple(x for x in SETTINGS if class_name in x.classes and not x.is_internal)
