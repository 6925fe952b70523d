"""Converts the usual spellings of values to the ones that the API takes.

Each function returns other text unchanged, so that the pool's own check refuses it. The web UI has
the same rules in ui/src/spellings.ts.
"""

import re
from typing import Final

_OCTETS: Final = re.compile(r"[0-9a-f]{1,2}([:\- ])(?:[0-9a-f]{1,2}\1){4}[0-9a-f]{1,2}")
# As switches print it: 0200.00ab.cd03, 0200-00ab-cd03 or 020000-abcd03.
_GROUPS: Final = re.compile(r"(?:[0-9a-f]{4}[.-]?){2}[0-9a-f]{4}|[0-9a-f]{6}-[0-9a-f]{6}")
_NFS_URL: Final = re.compile(r"nfs://([^/:]+|\[[^\]/]+\]):?(/.*)", re.IGNORECASE)


def normalize_mac(text: str) -> str:
    """Return a MAC address in lower case with colons, such as 02:00:00:ab:cd:03."""
    plain = text.strip().lower()
    if found := _OCTETS.fullmatch(plain):
        return ":".join(octet.zfill(2) for octet in plain.split(found[1]))
    return ":".join(re.findall(r"\w\w", plain)) if _GROUPS.fullmatch(plain) else text


def normalize_location(text: str) -> str:
    """Return a location without surrounding spaces, and nfs://SERVER/PATH as SERVER:/PATH."""
    found = _NFS_URL.fullmatch(text.strip())
    return f"{found[1]}:{found[2]}" if found else text.strip() or text
