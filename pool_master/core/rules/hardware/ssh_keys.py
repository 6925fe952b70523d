"""Parses the public SSH keys for a guest. No error quotes the text, which may be a private key."""

import re
from base64 import b64decode
from collections.abc import Iterator
from typing import Final

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_ssh_public_key
from msgspec.structs import replace

from pool_master.core.rules.hardware.cloud_init import CloudInit
from shared.xenapi.errors import InvalidValue

KEYS_MAX: Final = 1_000
# The options of authorized_keys, from sshd(8). sshd ignores a line with any other prefix.
_OPTION: Final = (
    r"(?i:(?:no-)?(?:(?:agent|port|x11)-forwarding|pty|user-rc|touch-required|verify-required)"
    r"|cert-authority|restrict|(?:command|environment|expiry-time|from|permitlisten|permitopen"
    r'|principals|tunnel)="(?:[^"\\]|\\.)*+")'
)
_KEY_LINE: Final = re.compile(
    rf"(?:{_OPTION}(?:,{_OPTION})*+[ \t]++)?"
    r"(?P<type>(?:ssh|ecdsa|sk)-[!-~]++)(?:[ \t]++(?P<data>[^ \t]++)(?P<comment>.*))?"
)
_JOINED_KEY: Final = re.compile(r"(?:ssh-ed25519|ssh-rsa|nistp\d{3}|@openssh\.com) AAAA")
# Files that were joined with `cat` have their byte order marks at the start of any line.
_LINE: Final = re.compile(r"[^\s\ufeff][^\r\n]*")
# RFC 4716, which PuTTYgen saves.
_BLOCK_START: Final = "---- BEGIN SSH2 PUBLIC KEY ----"
_BLOCK_END: Final = "---- END SSH2 PUBLIC KEY ----"
_DAMAGED: Final = "a key that is incomplete or damaged (copy it again, as one line)"


def with_parsed_keys(settings: CloudInit) -> CloudInit:
    """Return the settings with exactly one key in each of `ssh_keys`, or raise InvalidValue."""
    try:
        return replace(settings, ssh_keys=parse_ssh_keys("\n".join(settings.ssh_keys)))
    except ValueError as error:
        raise InvalidValue("cloud_init.ssh_keys", str(error)) from None


def parse_ssh_keys(text: str) -> tuple[str, ...]:
    """Return the keys in the format of authorized_keys or RFC 4716 as lines of authorized_keys.

    Raises:
        ValueError: A line is neither a key nor a comment. The message is a noun phrase.
    """
    if "PRIVATE KEY" in text or "PuTTY-User-Key-File" in text:
        raise ValueError("a private key (use the public key, whose file usually ends with .pub)")
    keys: list[str] = []
    lines = _LINE.finditer(text)
    for found in lines:
        if (line := found[0].rstrip()).startswith("#"):
            continue
        if len(keys) == KEYS_MAX:
            raise ValueError(f"more than {KEYS_MAX} keys")
        try:
            keys.append(_read_block(lines) if line == _BLOCK_START else line)
            _check_key(keys[-1])
        except ValueError as error:
            number = text.count("\n", 0, found.start()) + 1
            raise ValueError(f"{error} in line {number}") from None
    return tuple(keys)


def _check_key(line: str) -> None:
    if (found := _KEY_LINE.fullmatch(line)) is None:
        raise ValueError("text that is not a public key (such as ssh-ed25519 AAAA...)")
    if found["type"] == "ssh-dss" or "-cert-" in found["type"]:
        raise ValueError("a DSA key or a certificate (OpenSSH accepts neither in authorized_keys)")
    if _JOINED_KEY.search(found["comment"] or ""):
        raise ValueError("several keys (put each on its own line)")
    try:
        b64decode(found["data"] or "", validate=True)  # The library skips other characters.
        load_ssh_public_key(f"{found['type']} {found['data']}".encode())
    except UnsupportedAlgorithm:
        raise ValueError("a key of an unknown type (use Ed25519, ECDSA or RSA)") from None
    except ValueError, NotImplementedError:
        raise ValueError(_DAMAGED) from None


def _read_block(lines: Iterator[re.Match[str]]) -> str:
    """Consume the rest of an RFC 4716 block, and return its key without the headers."""
    parts, is_continued = list[str](), False
    for found in lines:
        if (line := found[0].rstrip()) == _BLOCK_END:
            break
        if not (is_continued or ":" in line):
            parts.append(line)
        is_continued = line.endswith("\\")
    data = "".join(parts)
    try:
        key = b64decode(data, validate=True)
        return f"{key[4 : 4 + int.from_bytes(key[:4])].decode('ascii')} {data}"
    except ValueError:
        raise ValueError(_DAMAGED) from None
