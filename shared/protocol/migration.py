"""Messages between master and host about migrations; import them from messages.py, whose rules apply.

The images to which disks move exist already, as empty disks of the same size.
"""

from typing import ClassVar

from msgspec import Struct, field

from shared.protocol.action import Action
from shared.protocol.address_policy import AddressPolicy
from shared.protocol.certificate import HostsAuthority
from shared.protocol.devices import NicConfig
from shared.protocol.storage import DiskConfig, DiskOrder


class MigrateDomain(Action, frozen=True, kw_only=True):
    """Move the running domain to another host, where it stays paused. Sent to the source, whose result decides.

    Succeeds once the domain does not exist on the source any more; until then it belongs to the source and continues there.
    `disks` are the disks that move with it, as the destination has them; those of the source are not changed any more.
    `above` has an image for each device if the disks there are built on others that hold the same: then they get only what
    the guest has written above it, or all, if it does not write right above each of these any more.
    `drives` are emptied before, as the destination lacks their CDs. `nics` are its network interfaces as the destination
    has them, if that is a host of another pool; `authority` is that pool's, and `address_policy` limits the URIs that it
    has supplied. `tls_hostname` is set by the source host when it replaces the host name in
    `migrate_uri` by an address: the destination's certificate must be valid for that name.
    """

    needs_lease: ClassVar[bool] = True
    waits_for_guest: ClassVar[bool] = True

    destination_host: str
    destination_uri: str
    migrate_uri: str
    options: dict[str, str] = field(default_factory=dict)
    disks: tuple[DiskConfig, ...] = ()
    nics: tuple[NicConfig, ...] = ()
    above: dict[str, str] = field(default_factory=dict)
    drives: tuple[DiskConfig, ...] = ()
    authority: HostsAuthority = HostsAuthority()
    address_policy: AddressPolicy | None = None
    tls_hostname: str = ""


class SettleMigration(Action, frozen=True, kw_only=True):
    """Let the migrated guest run. Sent to the destination once the source's success is in the log.

    Succeeds with an observation if the guest runs, or has run here and ended. Otherwise the host makes sure that no incoming
    copy can ever run, and succeeds without one. `moves_disks`: disks have moved with it, so that this difference decides
    which ones hold what it has written last.
    """

    needs_lease: ClassVar[bool] = True

    moves_disks: bool = False


class MoveDisk(Action, frozen=True, kw_only=True):
    """Copy a disk of the running domain into another image, and let the domain use that; it is then paused.

    The two are equal at that moment. `disk` is the disk as it will be; its device name says which one it is.
    `copy` describes the same disk as a copy of its source, from which the host estimates its size.
    """

    needs_lease: ClassVar[bool] = True
    waits_for_guest: ClassVar[bool] = True

    disk: DiskConfig
    copy: DiskOrder | None = None


class Arrival(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A VM that another host may migrate to the one that is told this, and all that its guest may use there.

    `source` is the other host's address. `files` are disks, as domains name them, and kernels; `networks` are bridges, and
    networks of libvirt's. `authority` is that of the other host's pool, if it is another one.
    `memory_max` is the static maximum that another pool has declared for the VM (bytes). It is None
    within a pool, where guests that version 0.1.0 started with larger NUMA cells must still migrate.
    """

    vm_uuid: str
    source: str
    files: tuple[str, ...] = ()
    networks: tuple[str, ...] = ()
    authority: HostsAuthority = HostsAuthority()
    memory_max: int | None = None
