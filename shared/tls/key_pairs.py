"""Loads a server's certificate chain and private key, as certificate authorities deliver them.

OpenSSL needs the server's certificate first, prompts on the terminal for a passphrase, and names
neither the file nor the cause of a failure. It therefore gets only what has been parsed here.
"""

import errno
import ssl
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

from shared.process.descriptors import memfd_create
from shared.tls.pem_files import PRIVATE_KEY, read_pem_file


def load_key_pair(context: ssl.SSLContext, certificate: Path, key: Path) -> None:
    """Make a context present the chain in the file `certificate`, which may also contain the key.

    Raises:
        OSError: A file cannot be used. The error names the file and the cause.
    """
    private = _read_key(key).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    with open(memfd_create("key-pair"), "wb", buffering=0) as file:
        file.write(read_chain_as_pem(certificate).encode() + private)
        try:
            context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
        except ssl.SSLError as error:
            if error.reason in {"KEY_VALUES_MISMATCH", "NO_CERTIFICATE_ASSIGNED"}:
                raise _unusable(key, f"it is not the key of {certificate}") from error
            reason = str(error.reason).replace("_", " ").lower()
            raise _unusable(certificate, f"OpenSSL refuses it ({reason}): reissue it") from error


def read_chain(path: Path) -> list[x509.Certificate]:
    """Return the certificates in a PEM file: first the server's, and then each one's issuer.

    Raises:
        OSError: The file cannot be read, has another format, or is damaged.
    """
    text = read_pem_file(path)
    try:
        rest = x509.load_pem_x509_certificates(text.encode())
    except ValueError, x509.InvalidVersion:
        rest = []
    if len(rest) < max(1, text.count("-----BEGIN CERTIFICATE-----")):
        raise _unusable(path, "a certificate in it is incomplete or damaged: copy it again")
    issuers = {each.issuer for each in rest if each.issuer != each.subject}
    chain: list[x509.Certificate] = []
    following: x509.Certificate | None = min(rest, key=lambda each: each.subject in issuers)
    while following is not None:
        chain.append(following)
        rest = [each for each in rest if each != following]
        following = next((each for each in rest if each.subject == chain[-1].issuer), None)
    return chain + rest


def read_chain_as_pem(path: Path) -> str:
    """Return the result of `read_chain` in PEM format."""
    return "".join(each.public_bytes(Encoding.PEM).decode() for each in read_chain(path))


def _read_key(path: Path) -> PrivateKeyTypes:
    pem = read_pem_file(path, PRIVATE_KEY).encode()
    try:
        # The check of an RSA key's primes takes up to a second, and this key is the server's own.
        return load_pem_private_key(pem, password=None, unsafe_skip_rsa_key_validation=True)
    except TypeError:
        reason = "the key is encrypted: remove its passphrase with `openssl pkey -in FILE`"
    except ValueError, UnsupportedAlgorithm:
        reason = "the key is incomplete, damaged, or not a key for TLS: copy it again"
    raise _unusable(path, reason)


def _unusable(path: Path, reason: str) -> OSError:
    return OSError(errno.EINVAL, reason, str(path))
