"""Events about virtual TPMs. The rules in events.py apply."""

from pool_master.core.schema.event import Event
from shared.xenapi.refs import NULL_HOST, NULL_VM, HostRef, VmRef, VtpmRef


class VtpmCreated(Event, frozen=True, kw_only=True):
    """A VTPM was added to a VM, effective from its next start.

    `sr_uuid` names the shared SR that holds its state, or is "" for the hosts' directory.
    `has_state` is set if it continues a TPM that has had state, in a snapshot or another pool.
    """

    vtpm: VtpmRef
    uuid: str
    vm: VmRef
    is_unique: bool = False
    sr_uuid: str = ""
    has_state: bool = False


class VtpmInitialized(Event, frozen=True, kw_only=True):
    """The VTPM has received its first state through `VTPM.set_contents`."""

    vtpm: VtpmRef


class VtpmRollbackAccepted(Event, frozen=True, kw_only=True):
    """A user has accepted that these VTPMs continue with state from before their last boot."""

    vtpms: tuple[VtpmRef, ...]


class VtpmMoved(Event, frozen=True, kw_only=True):
    """The VTPM's state has moved with its VM's disks, to this SR or with "" to a host's directory."""

    vtpm: VtpmRef
    sr_uuid: str


class VtpmCopyAbandoned(Event, frozen=True, kw_only=True):
    """A move or a migration has left an unused copy of the VM's TPM state, which `host` must delete.

    `sr_uuid` names the SR that holds the copy, or is "" for the host's directory.
    """

    vm: VmRef
    host: HostRef
    sr_uuid: str = ""


class VtpmStateStranded(Event, frozen=True, kw_only=True):
    """A failed live migration has moved the VM's disks, and `host` keeps a copy of its TPM state.

    `sr_uuid` names the SR that holds the copy, or is "" for the host's directory.
    """

    vtpm: VtpmRef
    host: HostRef
    destination: HostRef = NULL_HOST
    sr_uuid: str = ""


class VtpmStateRecovered(Event, frozen=True, kw_only=True):
    """The VTPM's stranded state is on the host of the VM's disks, or is no longer needed."""

    vtpm: VtpmRef


class VtpmsSwapped(Event, frozen=True, kw_only=True):
    """A VM has failed over to the replica `other`, and their VTPMs have exchanged their states."""

    vm: VmRef
    other: VmRef


class VtpmStateRetained(Event, frozen=True, kw_only=True):
    """No VTPM owns the TPM state under `vm_uuid` in the host's directory, but the host must keep it.

    Either a failover has given the state to `heir`, to whose UUID the leader copies it. Or the
    leader copies the state of `snapshot` there, for the replica that will have this UUID.

    With `is_unverified`, the pool was restored, and the heir may have got the state already.
    """

    host: HostRef
    vm_uuid: str
    heir: VmRef = NULL_VM
    snapshot: VmRef = NULL_VM
    is_unverified: bool = False


class VtpmStateReleased(Event, frozen=True, kw_only=True):
    """The host must delete retained TPM state, unless a VTPM may own it (`is_in_use`)."""

    host: HostRef
    vm_uuid: str
    is_in_use: bool = False


class VtpmDestroyed(Event, frozen=True, kw_only=True):
    """The VM's VTPM was destroyed. `host` must delete its state."""

    vtpm: VtpmRef
    host: HostRef
