"""Recognizes logins of the machine service (see shared/protocol/machine_login.py)."""

import hmac
from pathlib import Path
from typing import Final

import structlog

from pool_master.core.state.subject import MACHINE_NAME
from shared.protocol.machine_login import MachineLogin

log = structlog.get_logger(__name__)

# The length of a UUID.
JOB_ID_CHARACTERS_MAX: Final = 36


def is_reserved_name(name: str) -> bool:
    """Return whether a reader of the audit log could take a user name for MACHINE_NAME."""
    return name.casefold().split()[:1] == [MACHINE_NAME]


def read_machine_secret(secret_file: Path | None) -> bytes:
    """Return the machine secret, which is empty if this master has none.

    The file is read at each use, because the machine service may write it after the master starts.
    """
    try:
        return secret_file.read_bytes().strip() if secret_file else b""
    except OSError as error:
        log.warning("login.machine_secret_unreadable", why=str(error))
        return b""


def is_machine(claim: MachineLogin, secret_file: Path | None) -> bool:
    """Return whether a claim has the machine secret. The result is False without a secret."""
    secret = read_machine_secret(secret_file)
    is_equal = hmac.compare_digest(secret, claim.secret.encode("utf-8", "replace"))
    return bool(secret) and is_equal and len(claim.job) <= JOB_ID_CHARACTERS_MAX
