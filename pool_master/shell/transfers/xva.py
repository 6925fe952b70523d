"""Builds the index of an XVA (ova.xml), which contains the records of its VMs.

The records refer to each other as Ref:NUMBER, which is also the name of a disk's directory.
shared/xenapi/xva.py defines the archive format, and xva_index.py parses the index.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from pool_master.core.api.classes import RECORD_BUILDERS
from pool_master.core.rules.copying.derivation import REPORTED_PARTS, parts_omitted_from_export
from pool_master.core.schema.datamodel import EMPTY_MAP
from pool_master.core.schema.streaming import Steps
from pool_master.core.state.pool import Pool
from pool_master.core.state.vtpm import Vtpm
from pool_master.shell.http.xmlrpc import value_text
from pool_master.shell.transfers.xva_index import VTPM, WAS_SUSPENDED, Record
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.product import PRODUCT
from shared.xenapi.refs import NULL, VmRef, VtpmRef

_REFERENCES: Final = re.compile(r"OpaqueRef:.*")


@dataclass(frozen=True, slots=True)
class VmExport:
    """The content of an XVA to export.

    Attributes:
        index: the content of ova.xml.
        disks: each disk's directory in the archive, by VDI reference.
    """

    index: bytes
    disks: dict[str, str]


# The class name and the record of each object, by reference.
RecordsByRef = dict[str, tuple[str, Record]]
# More records do not fit into the largest index that is imported (INDEX_BYTES_MAX).
RECORDS_MAX: Final = 10_000

# Key of stored data: do not reword.
OMITTED: Final = "vmpool_omitted"
# Key of stored data: do not reword.
_MEDIUM: Final = "medium"


def collect_records(
    pool: Pool, vms: Iterable[VmRef], vtpms: Mapping[VtpmRef, tuple[VmRef, str]] = EMPTY_MAP
) -> Steps[RecordsByRef]:
    """Compute the records of these VMs, their devices, and their disks, SRs and networks.

    ISO images in CD drives are omitted. A suspended VM is recorded as halted, with the key
    WAS_SUSPENDED. The key OMITTED lists what the export lacks, for `describe_omissions`.

    Args:
        vtpms: the owning VM and the state of each TPM to include.

    Raises:
        OperationNotAllowed: there are more than RECORDS_MAX records.
    """
    records: RecordsByRef = {}

    def add(name: str, ref: str) -> Record:
        if ref not in records:
            records[ref] = name, RECORD_BUILDERS[name](pool, pool.tables[name][ref])
        return records[ref][1]

    for vm in vms:
        if len(records) > RECORDS_MAX:
            raise OperationNotAllowed(
                f"the export has more than {RECORDS_MAX} objects, and no pool could import it: "
                "export the VMs one at a time, or use `vmpool pool backup`"
            )
        record = add("VM", vm)
        if record["power_state"] == PowerState.SUSPENDED:
            # XenServer rejects a suspended VM without its memory image.
            records[vm] = "VM", {**record, "power_state": PowerState.HALTED, WAS_SUSPENDED: True}
        omitted = parts_omitted_from_export(pool, pool.vms[vm])
        for vbd in record["VBDs"]:
            device = add("VBD", vbd)
            omitted += [_MEDIUM] if device["type"] == "CD" and device["VDI"] != NULL else []
            if device["type"] == "Disk" and device["VDI"] != NULL:
                add("SR", add("VDI", device["VDI"])["SR"])
        for vif in record["VIFs"]:
            add("network", add("VIF", vif)["network"])
        if omitted:
            records[vm] = "VM", {**records[vm][1], OMITTED: " ".join(omitted)}
        yield
    for vtpm, (owner, contents) in vtpms.items():
        records[vtpm] = "VTPM", _vtpm_record(pool.vtpms[vtpm], owner, contents)
    return records


def describe_omissions(vm: Mapping[str, object]) -> list[str]:
    """Return a sentence about the parts that the export of this VM record lacks, if there are any."""
    listed, labels = (
        str(vm.get(OMITTED, "")).split(),
        {**REPORTED_PARTS, _MEDIUM: "CD in its drive"},
    )
    names = dict.fromkeys(label for part, label in labels.items() if part in listed)
    return [f"The export does not contain the VM's {', '.join(names)}."] if names else []


def build_export(records: RecordsByRef) -> VmExport:
    """Return the XVA index for these records, and the directories of their disks.

    This is slow for many VMs and does not access the pool, so call it in a thread.
    """
    names = {ref: f"Ref:{number}" for number, ref in enumerate(records)}
    objects = [
        {"class": name, "id": names[ref], "snapshot": _rewrite_refs(record, names)}
        for ref, (name, record) in records.items()
    ]
    version: Record = {
        "hostname": "",
        "date": "",
        "product_version": PRODUCT["product_version"],
        "product_brand": PRODUCT["product_brand"],
        "build_number": "0",
        "xapi_major": 1,
        "xapi_minor": 20,
        "export_vsn": 2,
    }
    document: Record = {"version": version, "objects": objects}
    index = value_text(document).encode()
    disks = {ref: names[ref] for ref, (name, _) in records.items() if name == "VDI"}
    return VmExport(index, disks)


def _vtpm_record(vtpm: Vtpm, vm: VmRef, contents: str) -> Record:
    """Return a TPM's record with the keys of XenServer's exports, not the API's fields."""
    return {
        f"{VTPM}VM": vm,
        f"{VTPM}uuid": vtpm.uuid,
        f"{VTPM}is_unique": vtpm.is_unique,
        f"{VTPM}is_protected": False,
        f"{VTPM}content": contents,
    }


def _rewrite_refs(value: Any, names: Mapping[str, str]) -> Any:
    """Return `value` with each reference replaced by its ID in the archive.

    A reference to an object outside the archive becomes null, or is dropped from a list. Map
    entries with a reference as their key are dropped.
    """
    if isinstance(value, str):
        return names.get(value, NULL) if _REFERENCES.fullmatch(value) else value
    if isinstance(value, list | tuple):
        items = [_rewrite_refs(item, names) for item in value]
        return [item for item in items if item != NULL]
    if isinstance(value, dict):
        return {
            key: _rewrite_refs(item, names) for key, item in value.items() if "Ref:" not in str(key)
        }
    return value
