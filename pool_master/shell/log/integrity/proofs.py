"""The C2SP formats for signed tree heads and inclusion proofs, and their verification.

A *signed note* (c2sp.org/signed-note) is a text with signatures. A master's note states the origin,
size and root hash of the Merkle tree over the events (c2sp.org/tlog-checkpoint). A *proof*
(c2sp.org/tlog-proof) consists of an event's leaf, the hashes that lead to the root, and such a note.

The key name in a note is `vmpool/POOL-UUID`. The origin is the same, with a suffix after a restore
from a backup: the restored log forks, and one origin must never have two histories.

Parsing is strict, so that every changed byte makes a proof invalid.

- A history that is discarded without a restore keeps its origin.
- A note that the leader signs on request is not stored, so a reader cannot fill the checkpoint
  files.
- A proof has the stored event, so events with secrets have none, and scoped roles get none. A
  neighbor's hash helps no guess, because every secret has a salt.
"""

import re
from base64 import b64decode, b64encode
from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import sha256
from typing import Final, Self

from pool_master.core.log.codec import event_from_bytes
from pool_master.core.log.events import PoolCreated
from pool_master.core.log.hash_chain import HASH_BYTES, CommitRecord
from pool_master.core.log.merkle_tree import root_from_path, split_leaf
from shared.messaging.nkeys import Nkey, is_signed, public_key_bytes, public_key_from_bytes
from shared.protocol.codec import DecodeError

PROOF_HEADER: Final = "c2sp.org/tlog-proof@v1"
ED25519: Final = b"\x01"
KEY_ID_BYTES: Final = 4
SIGNATURES_MAX: Final = 100

_BASE64: Final = "[A-Za-z0-9+/=]+"
_NUMBER: Final = "0|[1-9][0-9]{0,18}"
_TEXT: Final = r"[^\x00-\x1f]+"
_SIGNATURE: Final = rf"— ([^\s+\x00-\x1f]+) ({_BASE64})\n"
_NOTE: Final = re.compile(
    rf"(?P<text>(?P<origin>{_TEXT})\n(?P<size>{_NUMBER})\n(?P<root>{_BASE64})\n(?:{_TEXT}\n)*)\n"
    rf"(?P<signatures>(?:{_SIGNATURE}){{1,{SIGNATURES_MAX}}})"
)
_PROOF: Final = re.compile(
    rf"{re.escape(PROOF_HEADER)}\nextra ({_BASE64})\nindex ({_NUMBER})\n((?:{_BASE64}\n)*)\n(.+)",
    re.DOTALL,
)


class InvalidProof(ValueError):
    """A proof or signed note is malformed, or does not verify. The message gives the reason."""


@dataclass(frozen=True, slots=True)
class TrustedKey:
    """The public key of a master.

    Attributes:
        public: the key as an nkey.
        name: the key name of the only pool for which the key is trusted; "" for any pool.
    """

    public: str
    name: str = ""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Return the key for a public nkey, or for a verifier key (NAME+ID+KEY).

        Raises:
            ValueError: the text is neither.
        """
        if "+" not in text:
            return cls(public_key_from_bytes(public_key_bytes(text)))
        name, _, encoded = text.split("+", 2)
        key = cls(public_key_from_bytes(_from_base64(encoded)[1:]), name)
        if key.verifier_key != text:
            raise ValueError("the ID or the type of the verifier key is wrong")
        return key

    @property
    def verifier_key(self) -> str:
        """The key in the form that tools for signed notes accept."""
        encoded = _to_base64(ED25519 + public_key_bytes(self.public))
        return f"{self.name}+{_key_id(self.name, self.public).hex()}+{encoded}"


@dataclass(frozen=True, slots=True, kw_only=True)
class TreeHead:
    """The statement in a signed note: the first `size` events of a log have this root hash."""

    origin: str
    size: int
    root: bytes

    @property
    def text(self) -> str:
        """The signed text, with which a note begins."""
        return f"{self.origin}\n{self.size}\n{_to_base64(self.root)}\n"


@dataclass(frozen=True, slots=True, kw_only=True)
class Proof:
    """An inclusion proof: the leaf of an event, the path to the root, and the signed note."""

    leaf: bytes
    path: tuple[bytes, ...]
    note: str

    @property
    def text(self) -> str:
        """The proof as a c2sp.org/tlog-proof file, with the leaf as its extra data."""
        sequence, _ = split_leaf(self.leaf)
        head = (PROOF_HEADER, f"extra {_to_base64(self.leaf)}", f"index {sequence - 1}")
        return "\n".join((*head, *map(_to_base64, self.path), "", self.note))


def key_name_of(first: CommitRecord) -> str:
    """Return the key name of the pool whose log begins with this record.

    Raises:
        DecodeError: the record does not begin with `PoolCreated`.
    """
    event = event_from_bytes(first.events[0], sequence=1, term=first.term).event
    if not isinstance(event, PoolCreated):
        raise DecodeError("the log does not begin with the creation of a pool")
    return f"vmpool/{event.uuid}"


def sign_note(head: TreeHead, key: Nkey, *, name: str) -> str:
    """Return the signed note for a tree head, signed under the key name `name`."""
    signature = _key_id(name, key.public) + b64decode(key.sign(head.text.encode()))
    return f"{head.text}\n— {name} {_to_base64(signature)}\n"


def verify_note(note: str, keys: Iterable[TrustedKey]) -> tuple[TreeHead, TrustedKey]:
    """Return the tree head in a signed note, and the trusted key that signed it.

    Signatures by other keys are ignored, as the specification requires.

    Raises:
        InvalidProof: the note is malformed, or has no valid signature by one of `keys`.
    """
    parts = _NOTE.fullmatch(note)
    if parts is None:
        raise InvalidProof("the signed note is malformed")
    origin, keys = parts["origin"], tuple(keys)
    head = TreeHead(origin=origin, size=int(parts["size"]), root=_from_base64(parts["root"]))
    usable = [key for key in keys if not key.name or _is_origin_of(key.name, origin)]
    if keys and not usable:
        raise InvalidProof(f"it belongs to the pool {origin}, but the key is for {keys[0].name}")
    for name, encoded in re.findall(_SIGNATURE, parts["signatures"]):
        signature = _from_base64(encoded)
        for key in usable:
            is_candidate = key.name in {"", name} and _is_origin_of(name, origin)
            if is_candidate and signature[:KEY_ID_BYTES] == _key_id(name, key.public):
                text, signed = parts["text"].encode(), b64encode(signature[KEY_ID_BYTES:])
                if not is_signed(text, signed, key.public):
                    raise InvalidProof("the signature of the note is invalid")
                return head, key
    raise InvalidProof(
        f"no trusted key has signed it: the key is wrong, or {origin} is another pool"
    )


def verify_proof(data: bytes, keys: Iterable[TrustedKey]) -> tuple[bytes, TreeHead, TrustedKey]:
    """Verify a c2sp.org/tlog-proof file, and return its leaf, tree head and signing key.

    Raises:
        InvalidProof: the file is malformed, none of `keys` has signed it, or the leaf is not in the
            signed tree.
    """
    try:
        parts = _PROOF.fullmatch(data.decode())
    except UnicodeDecodeError:
        parts = None
    if parts is None:
        raise InvalidProof(f"it is not a complete {PROOF_HEADER} file with an event")
    leaf, index = _from_base64(parts[1]), int(parts[2])
    path = [_from_base64(line) for line in parts[3].split()]
    head, key = verify_note(parts[4], keys)
    is_well_formed = split_leaf(leaf)[0] == index + 1 and all(len(x) == HASH_BYTES for x in path)
    if not is_well_formed or root_from_path(leaf, path, index=index, size=head.size) != head.root:
        raise InvalidProof("the event is not in the signed log: the event or its proof was changed")
    return leaf, head, key


def _is_origin_of(name: str, origin: str) -> bool:
    return f"{origin}/".startswith(f"{name}/")


def _key_id(name: str, public: str) -> bytes:
    return sha256(f"{name}\n".encode() + ED25519 + public_key_bytes(public)).digest()[:KEY_ID_BYTES]


def _to_base64(data: bytes) -> str:
    return b64encode(data).decode()


def _from_base64(text: str) -> bytes:
    """Decode base64. Raise InvalidProof unless `text` is the only correct encoding of its data."""
    try:
        data = b64decode(text, validate=True)
    except ValueError as error:
        raise InvalidProof(f"it contains invalid base64: {error}") from error
    if _to_base64(data) != text:
        raise InvalidProof("it contains invalid base64")
    return data
