"""Events about the generations of SRs (I62). The rules in events.py apply."""

from pool_master.core.schema.event import Event
from pool_master.core.state.sr_generation import SrRollback
from shared.xenapi.refs import SrRef


class SrGenerationsAdvanced(Event, frozen=True, kw_only=True):
    """These SRs have a new generation: by the SR's UUID, its number and its Unix time in seconds."""

    generations: dict[str, tuple[int, int]]


class SrRollbackDetected(Event, frozen=True, kw_only=True):
    """The SR was replaced by an older copy of itself. Its disks cannot be used."""

    sr: SrRef
    rollback: SrRollback


class SrRollbackEnded(Event, frozen=True, kw_only=True):
    """The SR has its current generation again, so its disks can be used."""

    sr: SrRef


class SrRollbackAccepted(Event, frozen=True, kw_only=True):
    """A user has chosen to continue with the older copy. Its disks are verified before their use."""

    sr: SrRef
