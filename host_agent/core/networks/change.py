"""A change to a machine's network configuration, as files to write and commands to run.

The neighbouring modules each build changes for one backend: systemd-networkd, NetworkManager,
ifupdown, or plain `ip` commands.
"""

from pathlib import Path
from typing import Final

from msgspec import Struct

from shared.limits.names import (
    INTERFACE_CHARACTERS_MAX,
    InterfaceName,
    is_interface_name,
    validate,
)

Command = tuple[str, ...]
# The bond mode for link aggregation with the switch. Any other mode is active-backup.
LACP: Final = "lacp"
HASH_POLICY: Final = "layer3+4"


class NetworkChangeError(Exception):
    """A network change is not safe, has failed, or has not taken effect in time."""


class Interface(Struct, frozen=True, kw_only=True):
    """The name, MAC address and MTU of an existing network interface."""

    name: InterfaceName
    mac: str
    mtu: int


class Connection(Struct, frozen=True, kw_only=True):
    """A bridge for VMs only, without a host address, and its uplink `port`.

    The uplink is a bond named `device` if there are `members`, and otherwise the VLAN `tag` on
    `device`.
    """

    bridge: InterfaceName
    mtu: int
    device: InterfaceName
    tag: int = -1
    members: tuple[InterfaceName, ...] = ()
    mode: str = ""

    @property
    def port(self) -> InterfaceName:
        """The name of the bridge's uplink: the bond `device`, or the VLAN device `DEVICE.TAG`.

        A VLAN device's name that is too long is cut at the front, because its end is what
        distinguishes it. A name that is still invalid raises InvalidValue.
        """
        if self.members:
            return self.device
        end = f"{self.device}.{self.tag}"[-INTERFACE_CHARACTERS_MAX:].lstrip("-.")
        return validate(end, is_interface_name, "device")

    @property
    def linux_mode(self) -> str:
        """The bond's mode as the Linux bonding driver names it."""
        return "802.3ad" if self.mode == LACP else "active-backup"


class Change(Struct, frozen=True, kw_only=True):
    """A network change that can be tried, and then committed or rolled back.

    Attributes:
        begin: the commands that apply the change, after the `trial` files are written.
        stop: the first commands of a rollback, which still need the `trial` files.
        undo: the commands that roll it back, after the `trial` files are removed.
        trial: temporary files, which a reboot removes.
        kept: the persistent files that replace `trial` on commit. Without any, the change does not
            survive a reboot.
        keep: the commands to run on commit.
        edited: new content for files that vmpool does not own. A rollback leaves them as they are.
        warning: a consequence of the change that the user must know.
    """

    begin: tuple[Command, ...]
    undo: tuple[Command, ...]
    stop: tuple[Command, ...] = ()
    trial: dict[Path, str] = {}
    kept: dict[Path, str] = {}
    keep: tuple[Command, ...] = ()
    edited: dict[Path, str] = {}
    warning: str = ""
