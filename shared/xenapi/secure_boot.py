"""Finds and adds the Secure Boot certificates that replace Microsoft's certificates of 2011.

Those expired in 2026, so newer boot loaders are signed under the certificates of 2023. A VM needs a
certificate of 2023 only if it trusts the predecessor, so an update never restores trust that an
administrator has removed. Keys under a custom platform key are left to their owner
(docs/design/guests.md#uefi-variables).

The master derives `VM.secureboot_certificates_state` from the same function that the agent uses
for the update. Guests control the variables, so malformed content never raises an exception.

A VM's mark for an update is a key of `VM.NVRAM`, and the leader removes it when a report has the
certificates. If the update fails, the VM starts with the old ones. XenServer's platform key counts
as a custom one.
"""

import hashlib
import struct
from collections.abc import Mapping, Sequence
from typing import Final
from uuid import UUID

from shared.xenapi.varstored import EfiVariable

# Variables, as (vendor GUID, name).
_GLOBAL: Final = UUID("8be4df61-93ca-11d2-aa0d-00e098032b8c").bytes_le
_PK: Final = (_GLOBAL, "PK")
_KEK: Final = (_GLOBAL, "KEK")
_DB: Final = (UUID("d719b2cb-3d3a-4596-a3bc-dad00e67656f").bytes_le, "db")
# A part of the name of the platform keys in the firmware of Debian, Ubuntu and Red Hat.
_DISTRIBUTION_KEY: Final = b"Secure Boot (PK/KEK key"
# EFI_SIGNATURE_LIST (UEFI 2.10, 32.4.1): the type, and the sizes of the list, of its extra header
# and of each entry. An entry begins with its owner's GUID.
_LIST: Final = struct.Struct("<16sIII")
_X509: Final = UUID("a5c059a1-94e4-4aa7-87b5-ab155c2bf072").bytes_le
_MICROSOFT: Final = UUID("77fa9abd-0359-4d32-bd60-28f4e78f784b").bytes_le

# SHA-256 fingerprints.
KEK_2011: Final = "a1117f516a32cefcba3f2d1ace10a87972fd6bbe8fe0d0b996e09e65d802a503"
KEK_2023: Final = "3cd3f0309edae228767a976dd40d9f4affc4fbd5218f2e8cc3c9dd97e8ac6f9d"
WINDOWS_2011: Final = "e8e95f0733a55e8bad7be0a1413ee23c51fcea64b3c8fa6a786935fddcc71961"
WINDOWS_2023: Final = "076f1fea90ac29155ebf77c17682f75f1fdd1be196da302dc8461e350a9ae330"
UEFI_2011: Final = "48e99b991f57fc52f76149599bff0a58c47154229b9f8d603ac40d3500248507"
UEFI_2023: Final = "f6124e34125bee3fe6d79a574eaa7b91c0e7bd9d929c1a321178efd611dad901"
OPTION_ROM_2023: Final = "e5be3e64c6e66a281457ecdece0d6d0787577aad2a3a0144262c10c14ba8d8f1"
# The predecessor of each certificate of 2023.
PREDECESSORS: Final = {
    KEK_2023: KEK_2011,
    WINDOWS_2023: WINDOWS_2011,
    UEFI_2023: UEFI_2011,
    OPTION_ROM_2023: UEFI_2011,
}


def missing_certificates(variables: Sequence[EfiVariable]) -> dict[EfiVariable, list[str]]:
    """Return the fingerprints of the certificates that KEK and db lack, by variable.

    The result is empty if nothing is missing, or if the platform key is absent or a custom one.
    """
    by_name = {(each.guid, each.name): each for each in variables}
    if _PK not in by_name or _DISTRIBUTION_KEY not in by_name[_PK].data:
        return {}
    missing = {}
    for variable in (by_name[name] for name in (_KEK, _DB) if name in by_name):
        present = read_certificates(variable.data)
        if absent := [x for x, old in PREDECESSORS.items() if old in present and x not in present]:
            missing[variable] = absent
    return missing


def add_certificates(
    variables: Sequence[EfiVariable], certificates: Mapping[str, bytes]
) -> list[EfiVariable]:
    """Return the variables with the missing certificates appended to KEK and db.

    `certificates` has the DER encoding of every certificate of 2023, by fingerprint. Timestamps
    are unchanged, so the firmware still accepts the signed updates that it accepted before.
    """
    added = {
        variable: b"".join(signature_list(certificates[each]) for each in fingerprints)
        for variable, fingerprints in missing_certificates(variables).items()
    }
    return [each._replace(data=each.data + added.get(each, b"")) for each in variables]


def signature_list(certificate: bytes) -> bytes:
    """Return an EFI signature list that contains one of Microsoft's DER certificates."""
    entry = _MICROSOFT + certificate
    return _LIST.pack(_X509, _LIST.size + len(entry), 0, len(entry)) + entry


def read_certificates(database: bytes) -> dict[str, bytes]:
    """Return the DER certificates in a series of EFI signature lists, by SHA-256 fingerprint.

    The result is empty if a list is malformed, because the firmware would not read past it.
    """
    found, offset = {}, 0
    while offset + _LIST.size <= len(database):
        kind, size, header_size, entry_size = _LIST.unpack_from(database, offset)
        begin, end = offset + _LIST.size + header_size, offset + size
        if not begin <= end <= len(database) or entry_size <= len(_MICROSOFT):
            return {}
        for entry in range(begin, end, entry_size) if kind == _X509 else ():
            certificate = database[entry + len(_MICROSOFT) : min(entry + entry_size, end)]
            found[hashlib.sha256(certificate).hexdigest()] = certificate
        offset = end
    return found if offset == len(database) else {}
