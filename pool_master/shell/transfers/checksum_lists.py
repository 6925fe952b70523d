"""Parses lists of checksums: the manifests of OVF packages, and the checksum files of publishers.

The lines are those of OVF, `openssl dgst`, and `sha256sum` and its relatives, with or without
`--tag`. Comments and a PGP signature may surround them; the signature is not verified. Any other
line is an error, because skipping it would leave a file unverified. No error quotes the list.
"""

import re
from collections.abc import Iterator
from posixpath import basename, normpath
from typing import Final, NamedTuple
from urllib.parse import unquote

from shared.process.text_files import decode_text

# The supported algorithms by the number of their hexadecimal digits.
ALGORITHMS: Final = {
    32: "md5",
    40: "sha1",
    56: "sha224",
    64: "sha256",
    96: "sha384",
    128: "sha512",
}
# Longer lines are refused, which limits the backtracking of the patterns.
_LINE_CHARACTERS_MAX: Final = 4_500
_LINE: Final = re.compile(r"[^\s][^\n]*")
_TAGGED: Final = re.compile(r"\\?(?P<kind>[\w/-]+) *\((?P<name>.+)\)\s*=\s*(?P<digest>[\da-fA-F]+)")
_PLAIN: Final = re.compile(r"\\?(?P<digest>[\da-fA-F]+)\s+\*?(?P<name>.+)")
_COMMENT: Final = re.compile(r"#.*|-----BEGIN PGP SIGNED MESSAGE-----|Hash: [\w, -]+")
_SIGNATURE_START: Final = "-----BEGIN PGP SIGNATURE-----"
_SIGNATURE_END: Final = "-----END PGP SIGNATURE-----"
# The headers and the base64 text of a signature.
_SIGNATURE_LINE: Final = re.compile(r"[\w-]+: .*|[\w+/=]+")


class Checksum(NamedTuple):
    """A file's normalized path, hashlib's name of the algorithm, and the digest in lower case."""

    name: str
    algorithm: str
    digest: str


def parse_checksums(content: bytes) -> Iterator[Checksum]:
    """Yield the entries of a list. They may have algorithms that are not in ALGORITHMS.

    Raises:
        ValueError: The list is not UTF-8 text, or a line is not understood.
    """
    try:
        text = decode_text(content, "")
    except OSError as error:
        raise ValueError(error.strerror) from None
    is_signature = False
    for found in _LINE.finditer(text):
        line = found[0].rstrip()
        if line in {_SIGNATURE_START, _SIGNATURE_END}:
            is_signature = line == _SIGNATURE_START
        elif not (_SIGNATURE_LINE if is_signature else _COMMENT).fullmatch(line):
            if (checksum := _parse_line(line)) is None:
                number = text.count("\n", 0, found.start()) + 1
                raise ValueError(f"line {number} is not of the form SHA256(FILE)= CHECKSUM")
            yield checksum


def _parse_line(line: str) -> Checksum | None:
    is_short = len(line) <= _LINE_CHARACTERS_MAX
    if not (is_short and (found := _TAGGED.fullmatch(line) or _PLAIN.fullmatch(line))):
        return None
    by_length = ALGORITHMS.get(len(found["digest"]), "")
    # OpenSSL 3 writes SHA2-256.
    algorithm = re.sub(r"^sha2?-", "sha", found.groupdict().get("kind", by_length).lower())
    if not algorithm or (algorithm in ALGORITHMS.values() and algorithm != by_length):
        return None
    return Checksum(normpath(found["name"].replace("\\", "/")), algorithm, found["digest"].lower())


class Manifest:
    """The checksums of an OVF package. It is false if it has none, as a missing manifest.

    Raises:
        ValueError: The content is invalid, contradicts itself, or has an unsupported algorithm.
    """

    def __init__(self, content: bytes = b"") -> None:
        entries: dict[tuple[str, str], Checksum] = {}
        for each in parse_checksums(content):
            if each.algorithm not in ALGORITHMS.values():
                raise ValueError(f"it uses an unsupported checksum algorithm: {each.algorithm}")
            if entries.setdefault((each.name, each.algorithm), each) != each:
                raise ValueError(f"it has conflicting checksums for {each.name}")
        self._by_file: dict[str, dict[str, Checksum]] = {}
        for each in sorted(entries.values(), key=lambda each: len(each.digest)):
            self._by_file.setdefault(_file_key(each.name), {})[each.name] = each

    def __bool__(self) -> bool:
        return bool(self._by_file)

    def find(self, path: str) -> Checksum | None:
        """Return the strongest checksum of the file at `path`, relative to the descriptor.

        If the file's name is unique, the manifest may have it in another directory or case.
        """
        candidates = self._by_file.get(_file_key(path), {})
        return next(iter(candidates.values())) if len(candidates) == 1 else candidates.get(path)


def _file_key(path: str) -> str:
    return unquote(basename(path)).casefold()


def unlisted_file_message(name: str) -> str:
    """Return the error for a disk that a package's manifest does not list."""
    return (
        f"{name} cannot be verified, because the manifest has no checksum for it: get an intact "
        "package, or delete the .mf file to import it unverified"
    )
