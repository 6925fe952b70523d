"""Hashing of passwords and API tokens for storage in the event log.

A password is hashed with scrypt. The hash includes its parameters, as in
`$scrypt$ln=14,r=8,p=5$salt$hash`, so older hashes can still be verified after the parameters are
raised. An API token is random, so a fast hash is sufficient. It contains the UUID of its subject.
"""

import base64
import hashlib
import hmac
import os
import re
import secrets
from typing import Final

# Of the parameter sets that OWASP recommends, this one needs little memory: 16 MiB for each check
# in progress.
COST_LOG2: Final = 14
BLOCK_SIZE: Final = 8
PARALLELISM: Final = 5
MEMORY_BYTES_MAX: Final = 256 * 1024 * 1024
PASSWORD_CHARACTERS_MIN: Final = 8
PASSWORD_CHARACTERS_MAX: Final = 1_000
# The file with the secret of `consumer_token`, in the directory of the master's NATS key.
CONSUMER_SECRET_FILE: Final = "consumer-secret"  # noqa: S105 - a file name

_SCRYPT: Final = re.compile(r"\$scrypt\$ln=(\d+),r=(\d+),p=(\d+)\$([^$]+)\$([^$]+)")
_CURRENT_PREFIX: Final = f"$scrypt$ln={COST_LOG2},r={BLOCK_SIZE},p={PARALLELISM}$"
_TOKEN: Final = re.compile(r"vmpool_([0-9a-f]{32})_[\w-]{43}")
_SHA256_PREFIX: Final = "$sha256$"


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


# A hash that matches no password. It makes checks for unknown users take the usual time.
DUMMY_HASH: Final = f"{_CURRENT_PREFIX}{_base64(bytes(16))}${_base64(bytes(32))}"


def hash_password(password: str) -> str:
    """Return a salted scrypt hash of a password. This is slow, so call it in a thread."""
    salt = os.urandom(16)
    hashed = _scrypt(password, salt, COST_LOG2, BLOCK_SIZE, PARALLELISM)
    return f"{_CURRENT_PREFIX}{_base64(salt)}${_base64(hashed)}"


def verify_password(password: str, hashed: str) -> bool:
    """Return whether a password matches a hash. This is slow, so call it in a thread."""
    found = _SCRYPT.fullmatch(hashed)
    if found is None:
        return False
    cost_log2, block_size, parallelism = (int(number) for number in found.groups()[:3])
    salt, expected = (base64.b64decode(text) for text in found.groups()[3:])
    return hmac.compare_digest(
        expected, _scrypt(password, salt, cost_log2, block_size, parallelism)
    )


def is_outdated(hashed: str) -> bool:
    """Return whether a password hash uses other parameters than the current ones."""
    return not hashed.startswith(_CURRENT_PREFIX)


def _scrypt(password: str, salt: bytes, cost_log2: int, block_size: int, parallelism: int) -> bytes:
    return hashlib.scrypt(
        password.encode("utf-8", "replace"),
        salt=salt,
        n=2**cost_log2,
        r=block_size,
        p=parallelism,
        maxmem=MEMORY_BYTES_MAX,
        dklen=32,
    )


def new_token(subject_uuid: str) -> str:
    """Return a new random API token for the subject with this UUID."""
    return _token(subject_uuid, secrets.token_bytes(32))


def consumer_token(subject_uuid: str, consumer_secret: str) -> str:
    """Return the API token of an event consumer, which is also its NATS password.

    The token is derived from the masters' consumer secret. Each master's machine can therefore write
    it into nats.conf, although the event log has only its hash
    (docs/design/monitoring.md#consumers).
    """
    message = subject_uuid.encode()
    return _token(subject_uuid, hmac.digest(consumer_secret.encode(), message, "sha256"))


def consumer_user(subject_uuid: str) -> str:
    """Return the name of an event consumer's NATS user and account."""
    return f"consumer-{subject_uuid}"


def _token(subject_uuid: str, secret: bytes) -> str:
    encoded = base64.urlsafe_b64encode(secret).decode().rstrip("=")
    return f"vmpool_{subject_uuid.replace('-', '')}_{encoded}"


def subject_uuid_in(token: str) -> str:
    """Return the subject UUID in an API token, or "" if the text is not a token."""
    found = _TOKEN.fullmatch(token)
    if found is None:
        return ""
    digits = found[1]
    return "-".join((digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:]))


def hash_token(token: str) -> str:
    """Return the hash of an API token."""
    return _SHA256_PREFIX + hashlib.sha256(token.encode()).hexdigest()


def verify_token(token: str, hashed: str) -> bool:
    """Return whether an API token matches a hash."""
    return hmac.compare_digest(hashed, hash_token(token))
