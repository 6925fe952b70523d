"""NATS nkeys: Ed25519 key pairs for authenticating to nats-server.

The owner stores the secret seed, and nats.conf lists the public key. Both are encoded as by NATS's
tools, as base32 of a type prefix, 32 key bytes and a checksum.
"""

import binascii
from base64 import b32decode, b32encode, b64encode
from dataclasses import dataclass
from typing import Final, Self

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

KEY_BYTES: Final = 32
CHECKSUM_BYTES: Final = 2
# The type prefixes determine the first letters: S for a seed, and U for a user.
SEED: Final = 18 << 3
USER: Final = 20 << 3
SEED_OF_USER: Final = bytes([SEED | USER >> 5, (USER & 31) << 3])


class NotAnNkey(ValueError):
    """The text is not a valid seed or public key of a NATS user."""


@dataclass(frozen=True, slots=True)
class Nkey:
    """The key pair of a NATS user."""

    private: Ed25519PrivateKey

    @classmethod
    def generate(cls) -> Self:
        """Return a new key pair."""
        return cls(Ed25519PrivateKey.generate())

    @classmethod
    def from_seed(cls, seed: str) -> Self:
        """Return the key pair for an encoded seed.

        Raises:
            NotAnNkey: The text is not a valid user seed.
        """
        return cls(Ed25519PrivateKey.from_private_bytes(_decode_key(seed, SEED_OF_USER)))

    @property
    def seed(self) -> str:
        """The encoded secret seed, which starts with SU."""
        return _encode_key(SEED_OF_USER, self.private.private_bytes_raw())

    @property
    def public(self) -> str:
        """The encoded public key, which starts with U."""
        return public_key_from_bytes(self.private.public_key().public_bytes_raw())

    def sign(self, data: bytes) -> bytes:
        """Return the signature of `data` in base64."""
        return b64encode(self.private.sign(data))


def is_public_key(text: str) -> bool:
    """Return whether the text is the public key of a NATS user."""
    try:
        public_key_bytes(text)
    except NotAnNkey:
        return False
    return True


def public_key_bytes(public: str) -> bytes:
    """Return the 32 bytes of the Ed25519 key in a public nkey.

    Raises:
        NotAnNkey: `public` is not the public key of a NATS user.
    """
    return _decode_key(public, bytes([USER]))


def public_key_from_bytes(key: bytes) -> str:
    """Return the public nkey for the 32 bytes of an Ed25519 key."""
    return _encode_key(bytes([USER]), key)


def is_signed(data: bytes, signature: bytes, public: str) -> bool:
    """Return whether `signature` (base64) is a valid signature of `data` by the nkey `public`.

    Raises:
        NotAnNkey: `public` is not the public key of a NATS user.
    """
    key = Ed25519PublicKey.from_public_bytes(public_key_bytes(public))
    try:
        key.verify(binascii.a2b_base64(signature), data)
    except InvalidSignature, binascii.Error:
        return False
    return True


def _encode_key(kind: bytes, key: bytes) -> str:
    body = kind + key
    return b32encode(body + _checksum(body)).decode().rstrip("=")


def _decode_key(text: str, kind: bytes) -> bytes:
    try:
        raw = b32decode(text + "=" * (-len(text) % 8))
    except (binascii.Error, ValueError) as error:
        raise NotAnNkey("not a valid nkey") from error
    body, checksum = raw[:-CHECKSUM_BYTES], raw[-CHECKSUM_BYTES:]
    key = body.removeprefix(kind)
    if len(key) != KEY_BYTES or len(body) != KEY_BYTES + len(kind) or checksum != _checksum(body):
        raise NotAnNkey("not a valid user nkey")
    return key


def _checksum(body: bytes) -> bytes:
    return binascii.crc_hqx(body, 0).to_bytes(CHECKSUM_BYTES, "little")
