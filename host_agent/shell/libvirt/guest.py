"""Sends requests to the QEMU guest agent, and queries the VCPU run times, through libvirt.

The conventions of actions.py apply. A query of an unresponsive guest agent blocks for
GUEST_AGENT_TIMEOUT_S.
"""

import json
import time
from contextlib import suppress
from typing import Any, Final

import libvirt
import libvirt_qemu

from host_agent.core.guest_agent.responses import (
    is_agent_connected,
    parse_agent_version,
    read_guest_info,
)
from host_agent.core.metrics.filesystems import parse_filesystems
from host_agent.shell.libvirt.live_xml import observe_xml
from shared.protocol.filesystems import Filesystem
from shared.protocol.messages import GuestInfo

GUEST_AGENT_TIMEOUT_S: Final = 5
# A guest agent responds to a shutdown request only to refuse it.
_REFUSAL_TIMEOUT_S: Final = 1
# virErrorNumber: AGENT_UNRESPONSIVE, and AGENT_COMMAND_TIMEOUT of libvirt 11.2 and later.
NO_RESPONSE: Final = (86, 112)
# virDomainGuestInfoTypes: the operating system, the host name and the interfaces.
_INFO_TYPES: Final = (2, 8, 64)
# libvirt's Python binding raises one of these for a string that is not UTF-8, also in an error
# message.
UNDECODABLE: Final = (UnicodeError, SystemError)


def query_guest_info(domain: Any) -> GuestInfo | None:
    """Query the guest agent for the OS, host name, interfaces and its own version.

    Returns None if no guest agent is connected.
    """
    if not is_agent_connected(observe_xml(domain)):
        return None
    domain.agentSetResponseTimeout(GUEST_AGENT_TIMEOUT_S, 0)
    return read_guest_info(_guest_info(domain), version=_agent_version(domain))


def _guest_info(domain: Any) -> dict[str, object]:
    """Return the guest agent's responses, without those that contain a string that is not UTF-8."""
    info: dict[str, object] = {}
    for kind in _INFO_TYPES:
        with suppress(*UNDECODABLE):
            info |= domain.guestInfo(kind, 0)
    return info


def _agent_version(domain: Any) -> str:
    """Return the guest agent's version, or "" if unavailable. libvirt has no API for it."""
    return parse_agent_version(_execute(domain, "guest-info"))


def query_filesystems(domain: Any) -> tuple[Filesystem, ...] | None:
    """Return the guest's fullest file systems, or None if the guest agent does not list them.

    libvirt's own API for this fails for a guest with a few hundred mounts, and locks the domain.
    """
    return parse_filesystems(_execute(domain, "guest-get-fsinfo"))


def request_agent_shutdown(domain: Any, *, deadline: float) -> bool:
    """Ask the guest agent to power off the guest, and return whether it has accepted.

    The request is sent only to an agent that answers a ping before `deadline`, in monotonic time.
    A hung agent would execute it when it recovers, possibly long after the operation has ended.
    libvirt's own function waits for a minute, and cannot be interrupted.
    """
    is_responding = is_agent_connected(observe_xml(domain)) and _execute(domain, "guest-ping")
    if not is_responding or time.monotonic() > deadline:
        return False
    request = json.dumps({"execute": "guest-shutdown", "arguments": {"mode": "powerdown"}})
    try:
        libvirt_qemu.qemuAgentCommand(domain, request, _REFUSAL_TIMEOUT_S, 0)
    except libvirt.libvirtError as error:
        return error.get_error_code() in NO_RESPONSE
    except UNDECODABLE:
        return False
    return True


def _execute(domain: Any, command: str) -> str:
    """Return the guest agent's JSON response to a command without arguments, or "" on failure."""
    request = json.dumps({"execute": command})
    try:
        return libvirt_qemu.qemuAgentCommand(domain, request, GUEST_AGENT_TIMEOUT_S, 0) or ""
    except (libvirt.libvirtError, *UNDECODABLE):
        return ""


def vcpu_times(domain: Any) -> tuple[float, ...]:
    """Return the CPU time of each VCPU in seconds, ordered by VCPU number."""
    vcpus, _ = domain.vcpus()
    return tuple(nanoseconds / 1e9 for _, _, nanoseconds, _ in sorted(vcpus))
