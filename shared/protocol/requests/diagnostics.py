"""Administrative requests from a master to a host: diagnostics, logs, restart and syslog."""

from typing import Final

from msgspec import Struct

# The checks take several seconds if other machines do not respond.
DIAGNOSTICS_TIMEOUT_S: Final = 40.0
# Under CPU load, just starting the collection command takes seconds.
COLLECT_TIMEOUT_S: Final = 120.0
# The largest archive that fits into a response, leaving room for the envelope.
LOGS_BYTES_MAX: Final = 7 << 20


class RunDiagnostics(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request the findings of `vmpool doctor` for the machine."""


class DiagnosticsResult(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Response to RunDiagnostics.

    Each finding has a level (ok, open or wrong), a text, and advice if action is needed.
    """

    findings: tuple[dict[str, str], ...] = ()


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
