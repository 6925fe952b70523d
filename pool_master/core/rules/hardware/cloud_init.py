"""The cloud-init identity of a VM (instance ID and host name), and its NoCloud seed files.

cloud-init sets up each instance once. Its NoCloud data source reads the identity from the VM's
serial number, in preference to the seed disk, which clones share. The identity is stored in
VM.platform. A VM keeps it for as long as it is the same VM, and a clone or copy gets a new one.

systemd-networkd derives its DHCP client ID from /etc/machine-id, which a clone shares with the
original, so both would get the same lease. The seed's vendor data therefore makes networkd identify
by MAC address (ADR 84).
"""

import json
import re
import unicodedata
from typing import Any, Final

from msgspec import Struct

_HOST_NAME: Final = re.compile(
    r"(?!.{65})[a-z\d]([a-z\d-]{0,61}[a-z\d])?(\.[a-z\d]([a-z\d-]{0,61}[a-z\d])?)*", re.IGNORECASE
)
_LABEL_MAX: Final = 63
_NON_ALPHANUMERIC: Final = re.compile(r"[^A-Za-z\d]+")
# ä becomes ae, and so on.
_GERMAN: Final = str.maketrans(
    {"ß": "ss", **{x: f"{unicodedata.normalize('NFD', x)[0]}e" for x in "äöüÄÖÜ"}}
)
# The name of a seed disk is that of its VM with this suffix.
SEED_SUFFIX: Final = " cloud-init"
NO_USER_DATA: Final = b"#cloud-config\n{}\n"
# A boothook runs at each boot, before the user data's modules and before sshd starts. This one acts
# once, and only if networkd manages the interfaces that cloud-init has configured.
_BOOTHOOK_START: Final = rb"""#cloud-boothook
#!/bin/sh
settings=/etc/systemd/networkd.conf.d/50-vmpool.conf
networks=/etc/systemd/network
[ ! -e $settings ] || exit 0
generated=$(ls /run/systemd/network/10-netplan-*.network $networks/10-cloud-init-*.network 2>/dev/null)
[ -n "$generated" ] || exit 0
mkdir -p "${settings%/*}"
cat >$settings <<END
# Identify to DHCP servers by MAC address. To undo this, empty this file, but do not delete it.
[DHCPv4]
DUIDType=link-layer
[DHCPv6]
DUIDType=link-layer
END
"""
# Without a network configuration from the user, the DHCPv4 client ID is the plain MAC address. NICs
# that cloud-init has not configured use DHCP too, but do not delay the boot or take the default route.
_BOOTHOOK_DEFAULT_NETWORK: Final = rb"""for file in $generated; do
    mkdir -p "$networks/${file##*/}.d"
    printf '[DHCPv4]\nClientIdentifier=mac\n' >"$networks/${file##*/}.d/50-vmpool.conf"
done
cat >$networks/99-vmpool.network <<END
[Match]
Driver=virtio_net e1000 e1000e 8139cp
[Link]
RequiredForOnline=no
[Network]
DHCP=yes
[DHCPv4]
ClientIdentifier=mac
RouteMetric=2048
[IPv6AcceptRA]
RouteMetric=2048
END
"""
# If networkd is already running, it has a lease under the old ID. Replace that lease now, so that
# the address is final.
_BOOTHOOK_END: Final = rb"""systemctl --quiet is-active systemd-networkd || exit 0
timeout 60 systemctl try-restart systemd-networkd
/lib/systemd/systemd-networkd-wait-online --any --ipv4 --timeout=30
exit 0
"""


class CloudInit(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A VM's cloud-init settings.

    `user_data` and `network_config` are base64-encoded in JSON. `ssh_keys` are public keys.
    """

    user_data: bytes = b""
    network_config: bytes = b""
    ssh_keys: tuple[str, ...] = ()


def host_name(name_label: str, vm_uuid: str) -> str:
    """Return a valid Linux host name that resembles the VM's name, or else derives from its UUID."""
    if _HOST_NAME.fullmatch(name_label):
        return name_label
    composed = unicodedata.normalize("NFC", name_label).translate(_GERMAN)
    letters = unicodedata.normalize("NFKD", composed).encode("ascii", "ignore").decode()
    label = _NON_ALPHANUMERIC.sub("-", letters).strip("-")[:_LABEL_MAX].rstrip("-")
    return label or f"vm-{vm_uuid[:8]}"


def cloud_identity(name_label: str, vm_uuid: str) -> str:
    """Return a new VM's platform:cloud-init value, "i=<VM UUID>;h=<host name>"."""
    return f"i={vm_uuid};h={host_name(name_label, vm_uuid)}"


def seed_files(
    settings: CloudInit, instance: str, host_name: str, *, identifies_by_mac: bool = True
) -> dict[str, bytes]:
    """Return the content of the NoCloud seed files, by file name.

    `instance` is the instance ID. A new ID makes cloud-init run as on a first boot.
    `identifies_by_mac` adds the vendor data that changes the guest's DHCP client ID.
    """
    meta_data: dict[str, Any] = {"instance-id": instance, "local-hostname": host_name}
    if settings.ssh_keys:
        meta_data["public-keys"] = list(settings.ssh_keys)
    files = {
        "meta-data": json.dumps(meta_data, indent=1).encode(),  # JSON is YAML, too.
        "user-data": settings.user_data or NO_USER_DATA,
    }
    if identifies_by_mac:
        default_network = b"" if settings.network_config else _BOOTHOOK_DEFAULT_NETWORK
        files["vendor-data"] = _BOOTHOOK_START + default_network + _BOOTHOOK_END
    return files | ({"network-config": settings.network_config} if settings.network_config else {})
