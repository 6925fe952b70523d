"""Builds the two files of an empty restic repository, for a password that is a random key.

With a key from `restic init`, every restic command spends half a second on scrypt, and restic has no
option for that. Only a password that a person has chosen needs this protection. The format is in
https://restic.readthedocs.io/en/stable/100_references.html.
"""

import base64
import hashlib
import json
import os
from collections.abc import Mapping


def repository_files(password: str, key: bytes, config: Mapping[str, object]) -> dict[str, bytes]:
    """Return the content of the key file and of `config` by path, in the order to write them.

    `key` is the master key of 64 bytes.
    """
    salt = os.urandom(64)
    user_key = hashlib.scrypt(password.encode(), salt=salt, n=2, r=1, p=1, dklen=64)
    master = {"encrypt": _text(key[:32]), "mac": {"k": _text(key[32:48]), "r": _text(key[48:])}}
    fields = {"salt": _text(salt), "data": _text(seal(user_key, master))}
    key_file = json.dumps({"kdf": "scrypt", "N": 2, "r": 1, "p": 1} | fields).encode()
    return {f"keys/{hashlib.sha256(key_file).hexdigest()}": key_file, "config": seal(key, config)}


def _text(data: bytes) -> str:
    return base64.b64encode(data).decode()


def seal(key: bytes, value: object) -> bytes:
    """Encrypt a JSON value as restic does, with AES-256-CTR and Poly1305-AES."""
    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
    from cryptography.hazmat.primitives.poly1305 import Poly1305

    nonce, plain = os.urandom(16), json.dumps(value).encode()
    data = Cipher(algorithms.AES(key[:32]), modes.CTR(nonce)).encryptor().update(plain)
    mask = Cipher(algorithms.AES(key[32:48]), modes.CTR(nonce)).encryptor().update(bytes(16))
    return nonce + data + Poly1305.generate_tag(key[48:] + mask, data)
