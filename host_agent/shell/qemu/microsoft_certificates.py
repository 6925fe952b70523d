"""Obtains Microsoft's Secure Boot certificates from virt-firmware's tool `virt-fw-vars`.

virt-firmware is licensed under the GPL, so it is run as a program and never imported. It runs in
the sandbox, receives no data of any guest, and writes no file. Certificates are selected from its
output by their fingerprints (docs/design/guests.md#uefi-variables).
"""

import json
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Final

from shared.untrusted.sandbox import start_sandboxed
from shared.xenapi.secure_boot import PREDECESSORS, read_certificates

# The tool is a dependency of vmpool, so it is installed next to the interpreter.
TOOL: Final = Path(sys.executable).with_name("virt-fw-vars")
# Print a new variable store that has Microsoft's certificates. Its platform key is not used.
_ARGUMENTS: Final = ("--enroll-redhat", "--distro-keys", "ms-uefi-rom", "--output-json", "-")
TOOL_TIMEOUT_S: Final = 20.0
# A failure is remembered, so that a hung tool does not delay every VM of an HA restart.
RETRY_DELAY_S: Final = 60.0


class CertificatesUnavailable(Exception):
    """The tool is missing, has failed, or lacks a certificate."""


class CertificateCache:
    """Runs the tool when the certificates are first needed. It is safe to use from threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._certificates: dict[str, bytes] = {}
        self._error = ""
        self._retry_at = 0.0

    def get(self) -> dict[str, bytes]:
        """Return the result of `fetch_certificates`, or raise its most recent error."""
        with self._lock:
            if not self._certificates and time.monotonic() >= self._retry_at:
                try:
                    self._certificates = fetch_certificates()
                except CertificatesUnavailable as error:
                    self._error, self._retry_at = str(error), time.monotonic() + RETRY_DELAY_S
            if not self._certificates:
                raise CertificatesUnavailable(self._error)
            return self._certificates


def fetch_certificates() -> dict[str, bytes]:
    """Run the tool, and return the DER certificates of its KEK and db by SHA-256 fingerprint.

    Raises:
        CertificatesUnavailable: the tool has failed, or a certificate of 2023 is missing.
    """
    found: dict[str, bytes] = {}
    try:
        for variable in json.loads(_run_tool())["variables"]:
            if variable["name"] in {"KEK", "db"}:
                found |= read_certificates(bytes.fromhex(variable["data"]))
    except (ValueError, KeyError, TypeError) as error:
        raise CertificatesUnavailable(f"{TOOL} printed invalid variables: {error}") from error
    if not PREDECESSORS.keys() <= found.keys():
        raise CertificatesUnavailable(f"{TOOL} lacks Microsoft's certificates of 2023")
    return found


def _run_tool() -> bytes:
    if not TOOL.is_file():
        raise CertificatesUnavailable(f"{TOOL} is not installed")
    argv = (str(TOOL), *_ARGUMENTS)
    try:
        with start_sandboxed(argv, (), stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            try:
                output, errors = process.communicate(timeout=TOOL_TIMEOUT_S)
            finally:
                process.kill()
    except (OSError, subprocess.TimeoutExpired) as error:
        raise CertificatesUnavailable(f"{TOOL} failed: {error}") from error
    if process.returncode:
        reason = errors.decode(errors="replace").strip().rpartition("\n")[2]
        raise CertificatesUnavailable(f"{TOOL} failed with code {process.returncode}: {reason}")
    return output
