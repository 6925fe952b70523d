"""Hashes guests' passwords with the system's libxcrypt. Python 3.13 has no module `crypt`."""

import ctypes
from typing import Final

from shared.xenapi.errors import OperationNotAllowed

# SHA-512 is the strongest method that cloud-init recognizes and all supported guests have.
ROUNDS: Final = 100_000
_SALT_CHARACTERS: Final = 16
_CRYPT_DATA_BYTES: Final = 32_768


def hash_guest_password(password: str, random_id: str) -> str:
    """Return a password's entry for /etc/shadow. This is slow, so call it in a thread.

    The salt is taken from `random_id`, which is a new UUID.
    """
    try:
        crypt = ctypes.CDLL("libcrypt.so.1").crypt_rn
    except (OSError, AttributeError) as error:
        reason = "the leader cannot hash the guest's password: install libxcrypt, or use an SSH key"
        raise OperationNotAllowed(reason) from error
    crypt.restype = ctypes.c_char_p
    setting = f"$6$rounds={ROUNDS}${random_id.replace('-', '')[-_SALT_CHARACTERS:]}"
    data = ctypes.create_string_buffer(_CRYPT_DATA_BYTES)
    hashed: bytes | None = crypt(password.encode(), setting.encode(), data, _CRYPT_DATA_BYTES)
    assert hashed, "libxcrypt has refused a validated password"
    return hashed.decode()
