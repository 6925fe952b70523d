"""Issues and reads the stamps that hold the generations of SRs, and describes a rollback (I62)."""

from datetime import datetime
from typing import Final, NamedTuple

from pool_master.core.log.authentication import is_authentic, sign
from pool_master.core.schema.units import describe_duration
from pool_master.core.state.derived import cached
from pool_master.core.state.pool import Pool
from pool_master.core.state.sr_generation import SrGeneration
from pool_master.core.state.storage import Vdi
from shared.protocol.codec import EPOCH, datetime_from_us, datetime_to_us
from shared.protocol.sr_generations import NUMBER_DIGITS, is_stamp
from shared.schedules.time_zones import format_time
from shared.xenapi.errors import SrRolledBack
from shared.xenapi.refs import SrRef

# Key of stored data: do not reword.
_PURPOSE: Final = "SR generation"
_SIGNATURE_DIGITS: Final = 32
# No pool reaches these values. An adopted number must leave room for its successors.
_NUMBER_MAX: Final = 10**14
_TIME_S_MAX: Final = 10**11
_NO_GENERATION: Final = SrGeneration()


class Stamp(NamedTuple):
    """The content of a stamp. The defaults stand for an SR without one.

    Attributes:
        time_s, term, sequence: the pool's Unix time, term and event sequence when it was issued.
        leader: identifies the issuing leader, because a rewound log can repeat a term.
    """

    number: int = 0
    time_s: int = 0
    term: int = 0
    sequence: int = 0
    leader: str = ""
    signature: str = ""

    @property
    def issued_at(self) -> datetime:
        """The time at which the stamp was issued."""
        return datetime_from_us(self.time_s * 1_000_000)


def generation_of(pool: Pool, sr_uuid: str) -> SrGeneration:
    """Return the generation that the event log has for an SR."""
    return pool.sr_generations.get(sr_uuid, _NO_GENERATION)


def issue_stamp(pool: Pool, sr_uuid: str, *, leader: str, now: datetime) -> str:
    """Return the SR's next stamp, or "" while the pool has no key."""
    number, time_s = generation_of(pool, sr_uuid).next_number, datetime_to_us(now) // 1_000_000
    values = (time_s, pool.term, pool.sequence, leader)
    signature = sign(pool, _PURPOSE, sr_uuid, number, *values)[:_SIGNATURE_DIGITS]
    return signature and ".".join((f"{number:0{NUMBER_DIGITS}}", *map(str, values), signature))


def parse_stamp(text: str) -> Stamp:
    """Return the content of a stamp from any pool. Any other text counts as no stamp."""
    *numbers, leader, signature = text.split(".") if is_stamp(text) else ("", "", "")
    if not all(map(str.isdecimal, numbers)):
        return Stamp()
    number, time_s, term, sequence = map(int, numbers)
    is_valid = number <= _NUMBER_MAX and time_s <= _TIME_S_MAX and max(term, sequence) < 1 << 63
    return Stamp(number, time_s, term, sequence, leader, signature) if is_valid else Stamp()


def is_own(pool: Pool, sr_uuid: str, stamp: Stamp) -> bool:
    """Return whether this pool has issued the stamp for this SR."""
    values = (stamp.number, stamp.time_s, stamp.term, stamp.sequence, stamp.leader)
    return is_authentic(pool, stamp.signature, _PURPOSE, sr_uuid, *values, digits=_SIGNATURE_DIGITS)


def rollback_error(pool: Pool, vdi: Vdi) -> SrRolledBack | None:
    """Return an error if the disk's SR was replaced by an older copy, or else None."""
    return SrRolledBack(vdi.config.SR) if _is_rolled_back(pool, vdi.config.SR) else None


@cached
def _is_rolled_back(pool: Pool, ref: SrRef) -> bool:
    """Keep other changes of an SR from invalidating the cached placements of all its VMs."""
    sr = pool.srs.get(ref)
    return sr is not None and sr.rollback is not None


def describe_loss(pool: Pool, sr_uuid: str, copied_at: datetime) -> str:
    """Return a sentence on the changes that a copy lacks, whose stamp was issued at `copied_at`."""
    last = generation_of(pool, sr_uuid).issued_at
    if copied_at == EPOCH:
        return (
            "The copy predates the SR's first generation, so its age is unknown. The SR was last "
            f"changed at {format_time(last, seconds=True)}."
        )
    duration = describe_duration(max(2, (last - copied_at).total_seconds()))
    since, until = (format_time(x, seconds=True) for x in (copied_at, last))
    return f"The copy lacks up to {duration} of changes: those between {since} and {until}."
