"""Translates libvirt's errors into XenAPI errors. No other module does this.

libvirt's full message is preserved as an error parameter, because operators search for it.
"""

import re
from enum import StrEnum
from typing import Final

from shared.storage.disk_locks import lock_error
from shared.storage.drivers.device_config import NetworkProtocol
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import (
    BootloaderFailed,
    DomainBuilderError,
    DomainExists,
    FailedToStartEmulator,
    InternalError,
    OperationNotAllowed,
    ValueNotSupported,
    VdiMissing,
    VmBadPowerState,
    VmMigrateFailed,
    XenApiError,
)

# virErrorNumber
NO_SUPPORT: Final = 3
INVALID_ARG: Final = 8
NO_KERNEL: Final = 17
XML_ERROR: Final = 27
DOM_EXIST: Final = 28
XML_DETAIL: Final = 35
NO_DOMAIN: Final = 42
OPERATION_INVALID: Final = 55
CONFIG_UNSUPPORTED: Final = 67
ARGUMENT_UNSUPPORTED: Final = 74
OPERATION_UNSUPPORTED: Final = 84
XML_INVALID_SCHEMA: Final = 92

_UNSUPPORTED: Final = (NO_SUPPORT, ARGUMENT_UNSUPPORTED, OPERATION_UNSUPPORTED)
_BAD_DEFINITION: Final = (
    INVALID_ARG,
    XML_ERROR,
    XML_DETAIL,
    CONFIG_UNSUPPORTED,
    ARGUMENT_UNSUPPORTED,
    XML_INVALID_SCHEMA,
)
# QEMU's errors have no code for the stage of the boot that failed, so their messages are matched.
_BOOT_TEXTS: Final = ("kernel file", "initrd", "could not load kernel")
_EMULATOR_TEXTS: Final = ("process exited", "qemu unexpectedly closed", "cannot execute binary")
# A missing Ceph image is detected only when QEMU opens it.
IMAGE_MISSING: Final = re.compile(r"error reading header from \S+: No such file")
_IMAGE: Final = re.compile(r'"pool":"([^"]+)","image":"([^"]+)"')
# libvirt runs `tc` to limit a NIC, and has no error code for a failure of that program.
_TC_FAILED: Final = re.compile(r"\btc (filter|qdisc) add dev ")
NO_POLICER: Final = (
    "the host cannot enforce the rate limit of a NIC. Install a kernel with the modules "
    "sch_ingress, cls_u32 and act_police, or remove the limit"
)


class Operation(StrEnum):
    """The kind of libvirt operation that failed."""

    START = "start"
    MIGRATE = "migrate"
    TUNE = "tune"
    CHANGE = "change"


def translate_error(code: int, text: str, *, vm_uuid: str, operation: Operation) -> XenApiError:
    """Return the XenAPI error for the libvirt error `code` and message `text` about a VM.

    The first match applies:

    - A missing domain is VmBadPowerState.
    - A failure to limit a NIC is OperationNotAllowed, or VmMigrateFailed in a migration.
    - A disk lock conflict is the error from `lock_error`, except in a migration.
    - A failed start gets an error for its cause, such as BootloaderFailed, or else
      DomainBuilderError.
    - An unsupported operation, and any failure to tune a guest, is OperationNotAllowed.
    - A failed migration is VmMigrateFailed.
    - An operation that is invalid in the domain's state is OperationNotAllowed.
    - Anything else is InternalError.
    """
    if code == NO_DOMAIN:
        return VmBadPowerState(vm_uuid, expected=(PowerState.RUNNING,), actual=PowerState.HALTED)
    if _TC_FAILED.search(text):
        text, code = f"{NO_POLICER} ({text})", OPERATION_INVALID
        operation = Operation.CHANGE if operation is Operation.START else operation
    if operation is not Operation.MIGRATE and (locked := lock_error(text)):
        return locked
    if operation is Operation.START:
        return _start_error(code, text, vm_uuid)
    # If tuning a running guest fails for any reason, the guest or its hypervisor does not currently
    # support it.
    if code in _UNSUPPORTED or operation is Operation.TUNE:
        return OperationNotAllowed(text)
    if operation is Operation.MIGRATE:
        return VmMigrateFailed(vm_uuid, "", "", text)
    return OperationNotAllowed(text) if code == OPERATION_INVALID else InternalError(text)


def _start_error(code: int, text: str, vm_uuid: str) -> XenApiError:
    lower = text.lower()
    if code == DOM_EXIST:
        return DomainExists(vm_uuid, "-1")
    if code == NO_KERNEL or any(boot in lower for boot in _BOOT_TEXTS):
        return BootloaderFailed(vm_uuid, text)
    if code in _BAD_DEFINITION:
        return ValueNotSupported("domain", vm_uuid, text)
    if IMAGE_MISSING.search(text) and (image := _IMAGE.search(text)):
        return VdiMissing("", NetworkProtocol.RBD.prefix + "/".join(image.groups()))
    if any(emulator in lower for emulator in _EMULATOR_TEXTS):
        return FailedToStartEmulator(vm_uuid, "qemu", text)
    return DomainBuilderError("start", str(code), text)
