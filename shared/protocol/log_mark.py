"""The mark with which a host proves how far it has seen the event log (I61)."""

from msgspec import Struct


class LogMark(Struct, frozen=True, kw_only=True):
    """The end of the event log at some moment. A host stores the newest, and shows it to leaders.

    Attributes:
        term: The term of the leader that has issued the mark.
        position, hash: The position and hash of the log's last record.
        signature: The pool's signature of the other fields, which hosts cannot compute.
    """

    term: int
    position: int
    hash: bytes
    signature: str

    def is_after(self, other: LogMark | None) -> bool:
        """Return whether this mark is newer than `other`."""
        return other is None or (self.term, self.position) > (other.term, other.position)
