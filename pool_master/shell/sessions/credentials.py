"""Hashes of passwords and API tokens, as the log holds them.

A password is hashed by scrypt, and written with the parameters, `$scrypt$ln=14,r=8,p=5$salt$hash`: when they are raised,
older hashes can still be checked. An API token is random, so that a fast hash is enough; it contains its subject's uuid.
"""

import base64
import hashlib
import hmac
import os
import re
import secrets
from pathlib import Path
from typing import Final

from shared.xenapi.enums import Role

# OWASP's recommendation with the least memory: 16 MiB, which no more than one check at a time needs.
COST_LOG2: Final = 14
BLOCKS: Final = 8
PASSES: Final = 5
MEMORY_BYTES_MAX: Final = 256 * 1024 * 1024
PASSWORD_CHARACTERS_MIN: Final = 8
PASSWORD_CHARACTERS_MAX: Final = 1_000

_SCRYPT: Final = re.compile(r"\$scrypt\$ln=(\d+),r=(\d+),p=(\d+)\$([^$]+)\$([^$]+)")
_CURRENT: Final = f"$scrypt$ln={COST_LOG2},r={BLOCKS},p={PASSES}$"
_TOKEN: Final = re.compile(r"vmpool_([0-9a-f]{32})_[\w-]{43}")
_SHA256: Final = "$sha256$"


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


# The hash of a password that nobody has.
OF_NOBODY: Final = f"{_CURRENT}{_base64(bytes(16))}${_base64(bytes(32))}"


def hash_password(password: str) -> str:
    """Return the hash of a password; this takes a good part of a second, so call it in a thread."""
    salt = os.urandom(16)
    hashed = _scrypt(password, salt, COST_LOG2, BLOCKS, PASSES)
    return f"{_CURRENT}{_base64(salt)}${_base64(hashed)}"


def is_password(password: str, hashed: str) -> bool:
    """Return whether `hashed` is of this password; in a thread, as `hash_password`."""
    found = _SCRYPT.fullmatch(hashed)
    if found is None:
        return False
    cost_log2, blocks, passes = (int(number) for number in found.groups()[:3])
    salt, expected = (base64.b64decode(text) for text in found.groups()[3:])
    return hmac.compare_digest(expected, _scrypt(password, salt, cost_log2, blocks, passes))


def is_outdated(hashed: str) -> bool:
    """Return whether a password was hashed with other parameters than today's."""
    return not hashed.startswith(_CURRENT)


def _scrypt(password: str, salt: bytes, cost_log2: int, blocks: int, passes: int) -> bytes:
    return hashlib.scrypt(
        password.encode("utf-8", "replace"),
        salt=salt,
        n=2**cost_log2,
        r=blocks,
        p=passes,
        maxmem=MEMORY_BYTES_MAX,
        dklen=32,
    )


def read_password_file(name: str, file: Path) -> dict[str, tuple[Role, str]]:
    """Return (role, password) by user. A line that is not `user:role:password` is the password of `name`."""
    accounts: dict[str, tuple[Role, str]] = {}
    for line in file.read_text().splitlines():
        parts = line.split(":", 2)
        if len(parts) == 3 and parts[1] in set(Role):
            accounts[parts[0]] = Role(parts[1]), parts[2]
        elif line:
            accounts[name] = Role.POOL_ADMIN, line
    return accounts


def new_token(subject_uuid: str) -> str:
    """Return a new API token for the subject with this uuid."""
    return f"vmpool_{subject_uuid.replace('-', '')}_{secrets.token_urlsafe(32)}"


def subject_uuid_in(token: str) -> str:
    """Return the uuid of a token's subject; empty if this is no token."""
    found = _TOKEN.fullmatch(token)
    if found is None:
        return ""
    digits = found[1]
    return "-".join((digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:]))


def hash_token(token: str) -> str:
    """Return the hash of an API token."""
    return _SHA256 + hashlib.sha256(token.encode()).hexdigest()


def is_token(token: str, hashed: str) -> bool:
    """Return whether `hashed` is of this token."""
    return hmac.compare_digest(hashed, hash_token(token))
