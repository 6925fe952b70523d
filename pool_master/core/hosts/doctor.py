"""API methods that read the findings, package updates and service logs of hosts.

None has an Async form, because a task's result is stored in the event log. A host may have been
compromised, so its responses are limited in size, and cleared of control characters.

The web UI does not call a host up to date if its package lists are older than a week. A reboot is
needed if `/run/reboot-required` exists, or `/boot` has a newer kernel, because Debian creates that
file only with `unattended-upgrades`. Processes that use a replaced library are not detected, and a
tiebreaker has no reports.

See docs/design/monitoring.md#reports-of-hosts.
"""

from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final

from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import (
    STRING,
    Audit,
    map_of,
    record_of,
    ref_to,
    secret_call,
    set_of,
    shell_call,
)
from pool_master.core.state.host import Host
from shared.process.control_characters import sanitize_line, sanitize_text
from shared.protocol.codec import EPOCH
from shared.protocol.requests.diagnostics import (
    LOG_CHARACTERS_MAX,
    LOG_LINES_MAX,
    DiagnosticsResult,
    PackageStatus,
    ServiceLog,
)
from shared.xenapi.enums import Role
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.refs import HostRef

FINDINGS_MAX: Final = 100
UPDATES_MAX: Final = 1_000
REBOOT_REASONS_MAX: Final = 10
SENTENCE_CHARACTERS_MAX: Final = 1_000
NAME_CHARACTERS_MAX: Final = 100
_TIME_S_MAX: Final = 2**33
_FINDINGS: Final = set_of(map_of(STRING, STRING))
_ERRORS: Final = ("CANNOT_CONTACT_HOST", "HANDLE_INVALID")


@call(
    shell_call,
    name="get_findings",
    returns=_FINDINGS,
    role=Role.POOL_ADMIN,
    has_async=False,
    errors=_ERRORS,
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetHostFindings:
    """vmpool extension: check a host's machine for faults and security exposures.

    Each finding has the keys level, text and advice. The level is ok, warning (exposed to others)
    or error (a fault). The call takes up to 40 s if other machines do not respond to the host.
    These are the results of `vmpool doctor`, whose checks only the machine's own agent can run
    (docs/design/monitoring.md#reports-of-hosts). If the host does not respond within 40 s, the
    error is CANNOT_CONTACT_HOST.
    """

    host: HostRef


@call(
    shell_call,
    of="pool",
    name="get_findings",
    returns=map_of(ref_to("host"), _FINDINGS),
    role=Role.POOL_ADMIN,
    has_async=False,
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetFindings:
    """vmpool extension: return the result of host.get_findings for every host.

    A host that does not respond gets a finding that reports this.
    """


@call(
    shell_call,
    name="get_package_status",
    returns=record_of("package_status"),
    role=Role.POOL_ADMIN,
    has_async=False,
    errors=(*_ERRORS, "OPERATION_NOT_ALLOWED"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetPackageStatus:
    """vmpool extension: return a host's pending package updates, and whether it needs a reboot.

    `updates` has the package, installed, available and is_security of the first 1,000 of
    `update_count` updates. They are known from apt's package lists, which the call does not
    refresh. `lists_downloaded` is the time of these lists, or 1970 without any. `error` says why
    the updates are unknown. `reboot_reasons` is empty if no reboot is needed. The call fails with
    OPERATION_NOT_ALLOWED if the host cannot read the data.
    """

    host: HostRef


@call(
    secret_call,
    name="get_service_log",
    audit=Audit.HOST_LOGS,
    returns=STRING,
    role=Role.POOL_ADMIN,
    errors=(*_ERRORS, "INVALID_VALUE", "OPERATION_NOT_ALLOWED"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetServiceLog:
    """vmpool extension: return the last 500 lines of a service's log on a host, without secrets.

    `service` is vmpool-agent, vmpool-machine, vmpool-master, vmpool-nats, vmpool-arbiter or
    libvirtd. The access is recorded in the event log. The call fails with OPERATION_NOT_ALLOWED if
    the host cannot read the log.
    """

    host: HostRef
    service: str


def findings_of(result: DiagnosticsResult) -> list[dict[str, str]]:
    """Return a host's findings. If there are too many, those of passed checks are omitted first."""
    found = result.findings
    if len(found) > FINDINGS_MAX:
        found = tuple(x for x in found if x.get("level") != "ok")[:FINDINGS_MAX] or found
    return [
        {
            "level": x["level"] if x.get("level") in {"ok", "warning"} else "error",
            "text": _line(x.get("text", "")),
            "advice": _line(x.get("advice", "")),
        }
        for x in found[:FINDINGS_MAX]
    ]


def package_status_record(host: Host, status: PackageStatus) -> dict[str, Any]:
    """Return the result of `host.get_package_status`.

    Raises:
        OperationNotAllowed: the host has found out nothing.
    """
    if status.reboot_reasons is None:
        raise OperationNotAllowed(
            f"{host.name_label} cannot list its updates: {_line(status.error)}"
        )
    updates = [
        {
            "package": _line(x.package, NAME_CHARACTERS_MAX),
            "installed": _line(x.installed, NAME_CHARACTERS_MAX),
            "available": _line(x.available, NAME_CHARACTERS_MAX),
            "is_security": x.is_security,
        }
        for x in status.updates[:UPDATES_MAX]
    ]
    downloaded_s = min(max(status.lists_downloaded_s, 0), _TIME_S_MAX)
    return {
        "updates": updates,
        "update_count": len(status.updates),
        "lists_downloaded": EPOCH + timedelta(seconds=downloaded_s),
        "reboot_reasons": [_line(x) for x in status.reboot_reasons[:REBOOT_REASONS_MAX]],
        "error": _line(status.error),
    }


def log_text(host: Host, log: ServiceLog) -> str:
    """Return the result of `host.get_service_log`.

    Raises:
        OperationNotAllowed: the host could not read the log.
    """
    if log.error:
        raise OperationNotAllowed(f"{host.name_label} cannot read this log: {_line(log.error)}")
    lines = sanitize_text(log.text[-LOG_CHARACTERS_MAX:]).splitlines(keepends=True)
    return "".join(lines[-LOG_LINES_MAX:])


def _line(text: str, characters_max: int = SENTENCE_CHARACTERS_MAX) -> str:
    return sanitize_line(" ".join(text[:characters_max].split()))
