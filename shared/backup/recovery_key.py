"""The recovery key, which encrypts and authenticates the pool backups in a backup store."""

import hashlib
import re
import secrets
from typing import Final, Self

from msgspec import Struct

PREFIX: Final = "vmpool-recovery-"
RANDOM_BYTES: Final = 24
KEY_PATTERN: Final = re.compile(rf"{PREFIX}[0-9a-f]{{{2 * RANDOM_BYTES}}}")
ID_CHARACTERS: Final = 16


class RecoveryKey(Struct, frozen=True, order=True):
    """A recovery key. The field names are part of the stored format. The greater key is the later.

    Attributes:
        number: counts the pool's keys.
        secret: the text that the user keeps, or "" if the pool has no key.
    """

    number: int = 0
    secret: str = ""

    def __repr__(self) -> str:
        """Omit the secret."""
        return f"RecoveryKey({self.number})"

    @property
    def id(self) -> str:
        """The key's public identifier, which is part of the location of its backups."""
        return hashlib.sha256(self.secret.encode()).hexdigest()[:ID_CHARACTERS]

    def successor(self) -> Self:
        """Return a new random key that replaces this one."""
        return type(self)(self.number + 1, PREFIX + secrets.token_hex(RANDOM_BYTES))
