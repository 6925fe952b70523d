"""Facts about a restic repository that one machine keeps in the repository's staging directory.

The files are caches. If one is lost or cannot be written, deletions only happen later.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path
from typing import Final

import msgspec

from shared.process.files import write_atomically

_POOLS: Final = ".pools.json"
_FIRST_SEEN: Final = ".unfinished-images.json"
# How long an image without a backup is assumed to belong to a backup that is still being written.
UPLOAD_GRACE_PERIOD: Final = timedelta(days=7)


def read_pools(staging: Path) -> dict[str, str]:
    """Return the pool UUIDs that `write_pools` has stored."""
    return _read(staging / _POOLS, dict[str, str])


def write_pools(staging: Path, pools: Mapping[str, str]) -> None:
    """Store the pool UUIDs from the descriptions of backups whose tags name no pool."""
    _write(staging / _POOLS, pools)


def abandoned_images(staging: Path, unfinished: Iterable[str], now: datetime) -> set[str]:
    """Return the keys in `unfinished` that this machine first saw UPLOAD_GRACE_PERIOD ago.

    The other keys are recorded as seen. The date in an image's tags is not used, because it comes
    from the writer's clock.
    """
    known, now_s = _read(staging / _FIRST_SEEN, dict[str, float]), now.timestamp()
    first_seen = {key: min(known.get(key, now_s), now_s) for key in unfinished}
    if first_seen != known:
        _write(staging / _FIRST_SEEN, first_seen)
    cutoff_s = (now - UPLOAD_GRACE_PERIOD).timestamp()
    return {key for key, seen_s in first_seen.items() if seen_s <= cutoff_s}


def _read[T](path: Path, shape: type[dict[str, T]]) -> dict[str, T]:
    try:
        return msgspec.json.decode(path.read_bytes(), type=shape)
    except OSError, ValueError, msgspec.DecodeError:
        return {}


def _write(path: Path, content: Mapping[str, object]) -> None:
    with suppress(OSError):
        write_atomically(path, msgspec.json.encode(content))
