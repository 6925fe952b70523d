"""All keys of `other_config` that mean something to vmpool: who reads or writes one takes it from here.

Rules: a key is lower-case words with hyphens, the last of which is its unit. Those that XenServer has too have its names.
`vmpool pool set`, the web page's form, what the API refuses and docs/reference/settings.md follow from this table. Orders
for copies in other pools are still keys of their own, in shared/xenapi/vm_keys.py.
"""

from typing import Final

from shared.protocol.names import is_guest_address, is_mail_address, is_server, is_uuid
from shared.protocol.ranges import (
    PORT_RANGE,
    POSTPONEMENT_RANGE,
    READY_WAIT_RANGE,
    REPLICATION_INTERVAL_RANGE,
    RETENTION_DAYS_RANGE,
    Range,
)
from shared.protocol.setting_values import (
    RECURRENCE,
    SHARE,
    TIME,
    WINDOW,
    Setting,
    Values,
    one_of,
    text_that,
    whole,
    whole_in,
)
from shared.xenapi.vm_keys import BACKUP_CHECK, BACKUP_RESTORE, REPLICATES, STANDS_FOR

NEEDS_MAX: Final = 16
PARALLEL_DISKS_MAX: Final = 255
# Each is a process on the leader's machine.
PARALLEL_COPIES_MAX: Final = 16


def _parts(text: str) -> tuple[str, ...]:
    return tuple(each.strip() for each in text.split(",") if each.strip())


def _addresses(text: str) -> tuple[str, ...]:
    found = _parts(text)
    if not all(map(is_mail_address, found)):
        raise ValueError(text)
    return found


def _port(text: str) -> int:
    if int(text) not in PORT_RANGE:
        raise ValueError(text)
    return int(text)


def _copies(text: str) -> int:
    if not 0 < int(text) <= PARALLEL_COPIES_MAX:
        raise ValueError(text)
    return int(text)


# Whoever names an unknown host in `allowed-hosts` of a new VM does not mean that it may run anywhere.
_HOSTS: Final = Values(
    "uuids of hosts, separated by commas",
    _parts,
    can_be=lambda text: all(map(is_uuid, _parts(text))),
)
_TEXT: Final = text_that(str.isprintable, "a text")

# --- where VMs run

RETURN_AFTER: Final = Setting(
    key="return-after-s",
    values=whole_in(POSTPONEMENT_RANGE),
    default=600,
    doc="how long a host must have been well, and a VM where it is, before that moves to where it belongs; 0: it stays",
)
GUESTS_AT_HOST_STOP: Final = Setting(
    key="guests-at-host-stop",
    values=one_of("migrate", "suspend", "shutdown"),
    default="migrate",
    doc="what VMs do when their host reboots or shuts down, unless the call says so",
)
STORM_SHARE: Final = Setting(
    key="ha-storm-share",
    values=SHARE,
    default=0.5,
    doc="if more than this share of all hosts become unreachable at once, restarts wait for them; 1: they never do",
)
PREFERRED_HOSTS: Final = Setting(
    key="preferred-hosts",
    classes=("VM",),
    values=_HOSTS,
    default=(),
    doc="on which hosts it runs if possible, the best first, after that of `affinity`",
)
ALLOWED_HOSTS: Final = Setting(
    key="allowed-hosts",
    classes=("VM",),
    values=_HOSTS,
    default=(),
    doc="the only hosts on which it may run; without it, all",
)

# --- when VMs start and stop

START_AT: Final = Setting(
    key="start-at",
    classes=("VM",),
    values=RECURRENCE,
    default=None,
    doc="when the pool starts it, if it is halted",
)
STOP_AT: Final = Setting(
    key="stop-at",
    classes=("VM",),
    values=RECURRENCE,
    default=None,
    doc="when the pool shuts it down, if it runs",
)
NEEDS: Final = Setting(
    key="needs",
    classes=("VM",),
    values=Values(
        f"uuids of up to {NEEDS_MAX} VMs, separated by commas",
        _parts,
        can_be=lambda text: len(_parts(text)) <= NEEDS_MAX and all(map(is_uuid, _parts(text))),
    ),
    default=(),
    doc="the pool starts it when these answer, and stops it before them",
)
READY_PORT: Final[Setting[int | None]] = Setting(
    key="ready-port",
    classes=("VM",),
    values=Values(f"a port number from {PORT_RANGE}", _port, range=PORT_RANGE),
    default=None,
    doc="where it accepts connections when it has booted; else `needs` waits for its agent, and backups try 22 and 3389",
)
READY_ADDRESS: Final = Setting(
    key="ready-address",
    classes=("VM",),
    values=text_that(is_guest_address, "an IP address"),
    default="",
    doc="where its host tries `ready-port` for VMs that need it; else at the addresses that its guest agent reports",
)
READY_WAIT: Final = Setting(
    key="ready-wait-s",
    classes=("VM",),
    values=whole_in(READY_WAIT_RANGE),
    default=300,
    doc="how long after its start VMs that need it wait for its answer",
)

# --- replicas and backups

REPLICATION_EVERY: Final = Setting(
    key="replication-every-s",
    values=whole("seconds", REPLICATION_INTERVAL_RANGE.maximum),
    default=0,
    doc="how often all running VMs are copied to another host, if that is possible; 0: only those for which it is ordered",
)
REPLICATION_RATE: Final = Setting(
    key="replication-rate-mib",
    values=whole("MiB a second"),
    default=0,
    doc="how fast each replica may be sent to another host; 0: as fast as it goes",
)
REPLICATION_KEEP: Final = Setting(
    key="replication-keep-days",
    values=whole("days", RETENTION_DAYS_RANGE.maximum),
    default=7,
    doc="how long the replica of a VM is kept that was destroyed",
)
REPLICATION_KEEP_LOST: Final = Setting(
    key="replication-keep-lost-days",
    values=whole("days", RETENTION_DAYS_RANGE.maximum),
    default=0,
    doc="how long that is kept which a VM had on a lost host, when it goes on with its replica; 0: for ever",
)
SITE_REPLICATION_RATE: Final = Setting(
    key="site-replication-mbit",
    values=whole("Mbit a second"),
    default=0,
    doc="how fast all replicas together may be sent to other pools; 0: as fast as it goes",
)
BACKUP_RATE: Final = Setting(
    key="backup-mbit",
    values=whole("Mbit a second"),
    default=0,
    doc="how fast the backup of each VM may be sent, all its disks together; 0: as fast as it goes",
)
SCRUB_RATE: Final = Setting(
    key="backup-scrub-mbit",
    values=whole("Mbit a second"),
    default=400,
    doc="how fast the scrub of each schedule may read its backups; 0: unlimited",
)
PARALLEL_DISKS: Final = Setting(
    key="parallel-disks",
    values=whole("disks", PARALLEL_DISKS_MAX),
    default=2,
    doc="how many disks of one VM are backed up, restored or sent to another pool at once",
)
PARALLEL_COPIES: Final = Setting(
    key="parallel-copies",
    values=Values(
        f"a number of VMs from 1 to {PARALLEL_COPIES_MAX}",
        _copies,
        range=Range(1, PARALLEL_COPIES_MAX),
    ),
    default=2,
    doc="how many VMs are replicated to other pools at once, and backed up at once by each schedule; to S3 only one",
)
SITE_KEEP: Final = Setting(
    key="site-replica-keep-hours",
    classes=("pool", "subject"),
    values=whole("hours", 24 * RETENTION_DAYS_RANGE.maximum),
    default=0,
    doc="how long complete replicas of other pools' VMs stay at least, whatever those order; at an account: of that pool's",
)
SITE_HANDOVER: Final = Setting(
    key="site-handover",
    values=one_of("allowed", "refused"),
    default="allowed",
    doc="whether other pools get VMs that are replicated to them when they ask for these",
)
BACKUP_EXPECT: Final = Setting(
    key="backup-expect",
    classes=("VM",),
    values=_TEXT,
    default="",
    doc="what its text console says when it has booted, as a regular expression: so backups are checked; else `login:`",
)
COUNTERPART: Final = Setting(
    key=STANDS_FOR,
    classes=("network",),
    values=_TEXT,
    default="",
    doc="the name or uuid of another pool's network, whose VMs get this one",
)

# --- alerts

MAINTENANCE: Final = Setting(
    key="maintenance-window",
    classes=("pool", "host", "VM"),
    values=WINDOW,
    default=None,
    doc="when alerts about it are recorded, but sent to nobody: `vmpool message silence` sets it",
)
RECIPIENTS: Final = Setting(
    key="mail-destination",
    values=Values("mail addresses, separated by commas", _addresses),
    default=(),
    doc="who gets alerts by mail",
)
MAIL_SERVER: Final = Setting(
    key="ssmtp-mailhub",
    values=text_that(is_server, "a server, as mail.example.org:587"),
    default="",
    doc="by which server; without one, that of the master's machine",
)
LEAST_URGENT: Final = Setting(
    key="mail-min-priority",
    values=one_of("1", "2", "3", "4", "5"),
    default="4",
    doc="the least urgent alerts that are sent; 1 is the most urgent",
)
SENDER: Final = Setting(
    key="mail-sender",
    values=text_that(is_mail_address, "a mail address"),
    default="",
    doc="who sends them; else the first who gets them",
)
MAIL_USER: Final = Setting(
    key="mail-user", values=_TEXT, default="", doc="who logs in to the mail server; else nobody"
)
SECURITY: Final = Setting(
    key="mail-security",
    values=one_of("starttls", "tls", "offered", "none"),
    default="",
    doc="how the way there is encrypted; else `starttls` with a user, and `offered` without: if the server can",
)
SUMMARY_AT: Final = Setting(
    key="mail-summary-at",
    values=TIME,
    default=None,
    doc="when a daily summary is sent (a zone may follow): hosts, VMs, full storage, and the day's alerts; else never",
)


# --- what vmpool itself writes down


def _kept(key: str, *classes: str, doc: str) -> Setting[str]:
    return Setting(key=key, classes=classes, values=_TEXT, default="", doc=doc, is_kept=True)


ALERT_SECRETS: Final = _kept(
    "alert-secrets",
    "pool",
    doc="which secrets for alerts there are: masters keep them beside the log",
)
BACKUPS_WITH_SECRETS: Final = _kept(
    "backup-secrets",
    "pool",
    doc="for which schedules there are secrets; `-` is the one without a name",
)
TEMPLATE_SET: Final = _kept("default-templates", "pool", doc="which set of templates it was given")
RESTARTS_UNTIL: Final = Setting(
    key="restarts-until",
    values=Values("a UNIX time", int),
    default=0,
    doc="until when programs are restarted on purpose, so that hosts keep their guests for longer without a lease",
    is_kept=True,
)
MOVED: Final = _kept(
    "moved-for-update", "host", doc="its VMs are elsewhere while its machine is updated"
)
RESTORES: Final = _kept(
    BACKUP_RESTORE,
    "VM",
    "VDI",
    doc="the task of a restore that has not ended: without it, it is deleted",
)
DISK_SCOPE: Final = _kept(
    "scope", "VDI", doc="while no VM has it: the tag, folder or group whose users have it"
)
_OTHERS: Final = (
    DISK_SCOPE,
    _kept(REPLICATES, "VM", doc="of which snapshot it is the copy on another host"),
    _kept(BACKUP_CHECK, "VM", "VDI", "network", doc="it is only there to check a backup"),
)

SETTINGS: Final[tuple[Setting[object], ...]] = (
    RETURN_AFTER,
    GUESTS_AT_HOST_STOP,
    STORM_SHARE,
    REPLICATION_EVERY,
    REPLICATION_RATE,
    REPLICATION_KEEP,
    REPLICATION_KEEP_LOST,
    SITE_REPLICATION_RATE,
    BACKUP_RATE,
    SCRUB_RATE,
    PARALLEL_DISKS,
    PARALLEL_COPIES,
    SITE_KEEP,
    SITE_HANDOVER,
    MAINTENANCE,
    RECIPIENTS,
    MAIL_SERVER,
    LEAST_URGENT,
    SENDER,
    MAIL_USER,
    SECURITY,
    SUMMARY_AT,
    PREFERRED_HOSTS,
    ALLOWED_HOSTS,
    START_AT,
    STOP_AT,
    NEEDS,
    READY_PORT,
    READY_ADDRESS,
    READY_WAIT,
    BACKUP_EXPECT,
    COUNTERPART,
    ALERT_SECRETS,
    BACKUPS_WITH_SECRETS,
    TEMPLATE_SET,
    RESTARTS_UNTIL,
    MOVED,
    RESTORES,
    *_OTHERS,
)


def settings_of(class_name: str) -> tuple[Setting[object], ...]:
    """Return those that somebody can set on objects of a class."""
    return tuple(x for x in SETTINGS if class_name in x.classes and not x.is_kept)
