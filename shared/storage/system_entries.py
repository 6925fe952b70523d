"""Recognizes the entries that file systems, NAS appliances and their clients add to directories."""

from typing import Final

# For example .snapshot, .zfs, .DS_Store, #recycle, @eaDir, $RECYCLE.BIN and ~snapshot.
_PREFIXES: Final = (".", "#", "@", "$", "~")
# The markers of an SR and of a pool's shared storage.
_OWN_PREFIX: Final = ".vmpool-"
_NAMES: Final = frozenset(
    {
        *("lost+found", "aquota.user", "aquota.group", "trashbox", "recycler", "recycle bin"),
        *("system volume information", "thumbs.db", "desktop.ini", "network recycle bin"),
        *("network trash folder", "temporary items", "thevolumesettingsfolder"),
    }
)
# macOS stores the attributes of a file NAME on a share as ._NAME.
APPLE_DOUBLE_PREFIX: Final = "._"


def is_system_entry(name: str) -> bool:
    """Return whether a directory with only such entries counts as empty."""
    return (
        name.startswith(_PREFIXES) and not name.startswith(_OWN_PREFIX)
    ) or name.lower() in _NAMES
