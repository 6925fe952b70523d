"""Samples of all XenAPI errors, and the check that a message is fit for a person."""

import re
from typing import Final

from shared.xenapi import errors

JARGON: Final = re.compile(r"OpaqueRef|VBD|(?<![\w.-])\d{7,}(?![\w-])|\d{5} bytes")
SIZE: Final = str(3 * 2**30)


def sample_errors(ref: str) -> list[list[str]]:
    """Return a description for each error class, with the parameters that its docstring names.

    Each parameter is the worst of its kind: the reference `ref`, a size, or a text with the
    reference.
    """
    found = []
    for kind in vars(errors).values():
        doc = kind.__doc__ if isinstance(kind, type) else None
        if signature := re.match(r"([A-Z_]+) \[(.*?)\]", doc or ""):
            names = filter(None, signature[2].split(", "))
            found.append([signature[1], *(_sample(name, ref) for name in names)])
    for error in found:
        if error[0] in {"HOST_IN_USE", "VM_HAS_NO_SUSPEND_VDI"}:  # These are about VMs.
            error[error.index("VBD")] = "VM"
    nested = f"HOST_NOT_ENOUGH_FREE_MEMORY,{SIZE},{2**30}|VM_REQUIRES_SR,{ref},{ref}"
    return [*found, ["CANNOT_EVACUATE_HOST", nested], ["INVALID_VALUE", "virtual_size", SIZE]]


def _sample(name: str, ref: str) -> str:
    if name.endswith(("bytes", "size")):
        return SIZE
    if name in {"text", "reason", "why", "message"}:
        return f"the disk {ref} is busy"
    return {"class": "VBD", "method": "VBD.plug", "permission": "VBD.plug"}.get(name, ref)
