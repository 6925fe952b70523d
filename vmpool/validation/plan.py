"""Decides which checks of a validation run on which hosts."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Place:
    """A host that can run a test guest, and the SR for the guest's disk."""

    host: str
    host_name: str
    sr: str
    sr_name: str
