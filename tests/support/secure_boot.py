"""UEFI variables with Microsoft's real Secure Boot certificates."""

from functools import cache
from typing import Final
from uuid import UUID

from host_agent.shell.qemu.microsoft_certificates import fetch_certificates
from shared.xenapi.secure_boot import KEK_2011, UEFI_2011, WINDOWS_2011, signature_list
from shared.xenapi.varstored import EfiVariable

GLOBAL: Final = UUID("8be4df61-93ca-11d2-aa0d-00e098032b8c").bytes_le
SECURITY: Final = UUID("d719b2cb-3d3a-4596-a3bc-dad00e67656f").bytes_le
DEBIAN_KEY: Final = b"Debian UEFI Secure Boot (PK/KEK key)"

certificates = cache(fetch_certificates)


def old_variables(
    *, platform_key: bytes = DEBIAN_KEY, db: tuple[str, ...] = (WINDOWS_2011, UEFI_2011)
) -> list[EfiVariable]:
    """Return the sorted variables of an installed guest that has the certificates of 2011."""
    trusted = [b"a custom certificate", *(certificates()[each] for each in db)]
    contents = {
        (GLOBAL, "PK"): signature_list(platform_key),
        (GLOBAL, "KEK"): signature_list(certificates()[KEK_2011]),
        (GLOBAL, "Boot0001"): b"debian",
        (SECURITY, "db"): b"".join(map(signature_list, trusted)),
        (SECURITY, "dbx"): signature_list(b"a revoked certificate"),
        (bytes(16), "MokList"): signature_list(b"a machine owner key"),
        (bytes(16), "db"): b"another vendor's variable of the same name",
    }
    return sorted(EfiVariable(*key, 0x27, bytes(range(16)), data) for key, data in contents.items())
