"""Administrative requests from a master to a host: diagnostics, updates, logs, restart and syslog."""

from typing import Final

from msgspec import Struct

# The checks take several seconds if other machines do not respond.
DIAGNOSTICS_TIMEOUT_S: Final = 40.0
# Under CPU load, just starting the collection command takes seconds.
COLLECT_TIMEOUT_S: Final = 120.0
# The largest archive that fits into a response, leaving room for the envelope.
LOGS_BYTES_MAX: Final = 7 << 20
# The capability of a host whose agent answers ReadPackageStatus and ReadServiceLog.
HOST_REPORTS: Final = "host-reports"
# The systemd units whose logs can be read.
SERVICES: Final = (
    *("vmpool-agent", "vmpool-machine", "vmpool-master", "vmpool-nats", "vmpool-arbiter"),
    "libvirtd",
)
LOG_LINES_MAX: Final = 500
LOG_CHARACTERS_MAX: Final = 256_000
LINE_CHARACTERS_MAX: Final = 4_000


class RunDiagnostics(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request the findings of `vmpool doctor` for the machine."""


class DiagnosticsResult(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Response to RunDiagnostics.

    Each finding has a level (ok, warning or error), a text, and advice if action is needed.
    """

    findings: tuple[dict[str, str], ...] = ()


class ReadPackageStatus(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request the machine's pending package updates, and whether it needs a reboot."""


class PendingUpdate(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An installed package, with its version and the newer one that is available."""

    package: str
    installed: str
    available: str
    is_security: bool = False


class PackageStatus(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Response to ReadPackageStatus.

    Attributes:
        lists_downloaded_s: The Unix time of the newest of apt's package lists; 0 without any.
        reboot_reasons: Empty if no reboot is needed, and None if that is unknown.
        error: Why the updates are unknown, or "".
    """

    updates: tuple[PendingUpdate, ...] = ()
    lists_downloaded_s: int = 0
    reboot_reasons: tuple[str, ...] | None = None
    error: str = ""


class ReadServiceLog(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request the last LOG_LINES_MAX lines of the log of one of SERVICES."""

    service: str


class ServiceLog(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Response to ReadServiceLog, without secrets. `error` is why it is unreadable, or ""."""

    text: str = ""
    error: str = ""


class CollectLogs(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request the machine's service logs as a gzip-compressed tar archive.

    With `is_status`, the archive also has versions, configuration and findings, and is compressed
    with bzip2.
    """

    is_status: bool = False


class LogsCollected(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Response to CollectLogs, without secrets. Above LOGS_BYTES_MAX, it has only the log tails."""

    archive: bytes


class RestartAgent(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request that the agent exit, so that it is restarted. Guests keep running."""


class RestartHypervisor(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request that the agent kill libvirtd and start it again. Guests keep running."""


class ForwardLog(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request that the machine forward its service log to a syslog server; "" stops forwarding."""

    server: str


class RequestOutcome(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Response to a restart or to ForwardLog. `error` is the error, or "" on success."""

    error: str = ""


class ReadHeartbeat(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request the ID of another host's storage heartbeat, as this host reads it now."""

    host_uuid: str


class HeartbeatRead(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Response to ReadHeartbeat. `heartbeat_id` is "" if the heartbeat is missing or unreadable."""

    has_storage: bool = True
    heartbeat_id: str = ""
