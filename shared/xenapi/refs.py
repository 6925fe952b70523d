"""Typed XenAPI references, and the deterministic derivation of references and UUIDs.

Both are derived from the ID of the command that creates the object, so a retried command yields the
same values. A reference is opaque to clients. It is `OpaqueRef:` followed by an ID that looks like
a UUID but is not the object's UUID (docs/reference/xenapi.md#references).
"""

import hashlib
import uuid
from typing import Final, NewType

VmRef = NewType("VmRef", str)
HostRef = NewType("HostRef", str)
TaskRef = NewType("TaskRef", str)
PoolRef = NewType("PoolRef", str)
SessionRef = NewType("SessionRef", str)
VmMetricsRef = NewType("VmMetricsRef", str)
VmGuestMetricsRef = NewType("VmGuestMetricsRef", str)
HostMetricsRef = NewType("HostMetricsRef", str)
HostCpuRef = NewType("HostCpuRef", str)
ConsoleRef = NewType("ConsoleRef", str)
VdiRef = NewType("VdiRef", str)
VbdRef = NewType("VbdRef", str)
VifRef = NewType("VifRef", str)
SrRef = NewType("SrRef", str)
SmRef = NewType("SmRef", str)
PbdRef = NewType("PbdRef", str)
NetworkRef = NewType("NetworkRef", str)
PifRef = NewType("PifRef", str)
VlanRef = NewType("VlanRef", str)
BondRef = NewType("BondRef", str)
PifMetricsRef = NewType("PifMetricsRef", str)
VtpmRef = NewType("VtpmRef", str)
PusbRef = NewType("PusbRef", str)
UsbGroupRef = NewType("UsbGroupRef", str)
VusbRef = NewType("VusbRef", str)
PciRef = NewType("PciRef", str)
PciGroupRef = NewType("PciGroupRef", str)
CrashdumpRef = NewType("CrashdumpRef", str)
VmssRef = NewType("VmssRef", str)
SecurityGroupRef = NewType("SecurityGroupRef", str)
VmGroupRef = NewType("VmGroupRef", str)
VmBackupRef = NewType("VmBackupRef", str)
MessageRef = NewType("MessageRef", str)
UserRef = NewType("UserRef", str)
CertificateRef = NewType("CertificateRef", str)
RoleRef = NewType("RoleRef", str)
SubjectRef = NewType("SubjectRef", str)
# A reference to a class that xapi has and vmpool does not; always null, or in an empty set.
ForeignRef = NewType("ForeignRef", str)

REF_PREFIX: Final = "OpaqueRef:"
NULL: Final = "OpaqueRef:NULL"
NULL_VM: Final = VmRef(NULL)
NULL_HOST: Final = HostRef(NULL)
NULL_TASK: Final = TaskRef(NULL)
NULL_VBD: Final = VbdRef(NULL)
NULL_VDI: Final = VdiRef(NULL)
NULL_PCI_GROUP: Final = PciGroupRef(NULL)
NULL_SR: Final = SrRef(NULL)
NULL_NETWORK: Final = NetworkRef(NULL)
NULL_VMSS: Final = VmssRef(NULL)
NULL_SUBJECT: Final = SubjectRef(NULL)

_NAMESPACE: Final = uuid.UUID("6c1f9d5e-5d0b-4a36-9a57-7d6f2f1a8f10").bytes


def derive(command_id: str, purpose: str) -> str:
    """Return a deterministic UUID for a command ID and a purpose.

    This is version 5 of RFC 9562, implemented here because `uuid.uuid5` takes three times as long.
    """
    name = f"{command_id}/{purpose}".encode()
    digest = bytearray(hashlib.sha1(_NAMESPACE + name, usedforsecurity=False).digest()[:16])
    digest[6] = digest[6] & 0x0F | 0x50
    digest[8] = digest[8] & 0x3F | 0x80
    text = digest.hex()
    return f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:]}"


def derive_ref(command_id: str, purpose: str) -> str:
    """Return a deterministic reference for a command ID and a purpose, distinct from the UUID."""
    return REF_PREFIX + derive(command_id, f"ref/{purpose}")


def is_null(ref: str) -> bool:
    """Return whether `ref` is null; the empty string counts, because existing clients send it."""
    return ref in {NULL, ""}


def role_ref(name: str) -> RoleRef:
    """Return the reference of a role or permission, which is the same in every pool."""
    return RoleRef(derive_ref(name, "role"))
