"""The record of a VM's virtual TPM (XenAPI class VTPM).

A VM has at most one VTPM. It is created empty, is available on any host on which the VM starts, and
is deleted with the VM. Its state is stored on the VM's host, with a copy in a shared SR or in the
hosts' VTPM directory.

A clone gets no VTPM, because a TPM holds the secrets of a single VM. A snapshot has its own VTPM,
or else shows the VTPM of its VM.
"""

from typing import Annotated, Final

from msgspec import Struct

from pool_master.core.schema.datamodel import constructor, inert, runtime
from shared.xenapi.enums import PersistenceBackend, VtpmOperation
from shared.xenapi.refs import NULL_HOST, NULL_VM, HostRef, VmRef, VtpmRef


class Vtpm(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """VTPM: a virtual TPM."""

    ref: VtpmRef
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    VM: Annotated[VmRef, constructor("the virtual machine the TPM is attached to")]
    is_unique: Annotated[
        bool,
        constructor(
            "whether the contents must never be copied; vmpool never copies them to another VM"
        ),
    ] = False
    # The UUID of the shared SR that holds the copy, or "" for the hosts' directory. It stays
    # valid if the SR is forgotten and introduced again.
    sr_uuid: str = ""
    # State has been stored, so that a missing copy is an error instead of a new TPM.
    has_state: bool = False
    # The guest's last boot, which has stored the state. Hosts refuse a copy from before it.
    incarnation_min: int = 0
    # The source of a failed live migration, which may have the only copy (stranded_vtpms.py).
    stranded_on: HostRef = NULL_HOST
    # The destination of that migration.
    stranded_for: HostRef = NULL_HOST
    # The UUID of the shared SR in which the source has left its copy, or "" for its directory.
    stranded_sr: str = ""


INERT_VTPM_FIELDS: Final = (
    inert("current_operations", dict[str, VtpmOperation], {}),
    inert("backend", VmRef, NULL_VM),
    inert("persistence_backend", PersistenceBackend, PersistenceBackend.XAPI),
    inert("is_protected", bool, False),
)
