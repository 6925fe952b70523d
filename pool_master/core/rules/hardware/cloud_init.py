"""The cloud-init identity of a VM (instance ID and host name), and its NoCloud seed files.

cloud-init sets up each instance once. Its NoCloud data source reads the identity from the VM's
serial number, in preference to the seed disk, which clones share. The identity is stored in
VM.platform. A VM keeps it for as long as it is the same VM, and a clone or copy gets a new one.

systemd-networkd derives its DHCP client ID from /etc/machine-id, which a clone shares with the
original, so both would get the same lease. The seed's vendor data therefore makes networkd identify
by MAC address (docs/design/guests.md#cloud-init-and-images).

The user, the password and the installation of the guest agent are vendor data too. The user data
thus reaches the guest unchanged, and overrides them (docs/design/guests.md#cloud-init-and-images).

A script installs the guest agent, since the user's `packages` would replace a list. The leader
hashes the password with libxcrypt's SHA-512 crypt. A static address matches the first NIC's MAC
address. cloud-init writes that match into the guest once, so a new seed disk could not move the
address to another MAC address, and the pool refuses that change instead.

Clones share the seed, so a network configuration cannot name a MAC address, and only netplan has
name patterns. The change of networkd is therefore a boothook. Only VMs of hardware version 2 or
later get it, because it can change an address. At its first boot, a guest may briefly hold a second
lease.
"""

import json
import re
import unicodedata
from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address, ip_interface
from typing import Any, Final

from msgspec import Struct

from shared.limits.names import is_guest_address
from shared.xenapi.errors import InvalidValue

USER_NAME: Final = re.compile(r"[a-z_][a-z0-9_.-]{0,31}")
PASSWORD_BYTES_MAX: Final = 256
DNS_SERVERS_MAX: Final = 3
ADDRESSES_MAX: Final = 8
# The accounts that images of Debian or Red Hat have already. cloud-init leaves them without a shell.
_SYSTEM_USERS: Final = frozenset(
    """_apt adm backup bin chrony daemon dbus ftp games halt irc list lp mail man messagebus news
    nobody operator polkitd proxy shutdown sshd sync sys syslog tss uucp uuidd www-data""".split()  # noqa: SIM905
)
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
# A script, because a list of packages in the user data would replace that of the vendor data.
_INSTALL_GUEST_AGENT: Final = rb"""#!/bin/sh
if ! command -v qemu-ga >/dev/null; then
    if command -v apt-get >/dev/null; then
        export DEBIAN_FRONTEND=noninteractive
        apt-get -q -o Acquire::Retries=3 update
        apt-get -qy -o Acquire::Retries=3 -o DPkg::Lock::Timeout=300 install qemu-guest-agent
    elif command -v zypper >/dev/null; then
        zypper --non-interactive install qemu-guest-agent
    else
        dnf -y install qemu-guest-agent
    fi || exit
fi
systemctl --no-block start qemu-guest-agent
"""
_BOUNDARY: Final = b"vmpool-vendor-data"


class CloudInit(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A VM's cloud-init settings.

    `user_data` and `network_config` are base64-encoded in JSON. `ssh_keys` are public keys.
    `user` replaces the image's default user. `address` lists addresses with prefix lengths, which
    replace DHCP on the first NIC, and `gateway` one address for each IP version. Spaces separate
    them. `guest_agent` installs the QEMU guest agent if the image lacks it.
    """

    user_data: bytes = b""
    network_config: bytes = b""
    ssh_keys: tuple[str, ...] = ()
    user: str = ""
    password: str = ""
    address: str = ""
    gateway: str = ""
    dns: tuple[str, ...] = ()
    guest_agent: bool = False


def validate_cloud_init(settings: CloudInit) -> None:
    """Raise InvalidValue for settings that a guest could not apply. No error quotes a secret."""
    password = settings.password
    if not password.isprintable() or len(password.encode()) > PASSWORD_BYTES_MAX:
        reason = f"longer than {PASSWORD_BYTES_MAX} bytes, or contain control characters"
        raise InvalidValue("cloud_init.password", reason)
    _check("user", settings.user, USER_NAME.fullmatch, "a Linux user name in lower case")
    if settings.user in _SYSTEM_USERS:
        raise InvalidValue(
            "cloud_init.user", f"{settings.user!r} (a system account without a login)"
        )
    _validate_addresses(settings)
    from pool_master.core.rules.hardware import guest_yaml  # noqa: PLC0415 - the CLI rarely needs it

    guest_yaml.validate_user_data(settings.user_data)
    guest_yaml.read_network_config(settings.network_config)


def _validate_addresses(settings: CloudInit) -> None:
    addresses, gateways = settings.address.split(), settings.gateway.split()
    if len(addresses) > ADDRESSES_MAX:
        raise InvalidValue("cloud_init.address", f"more than {ADDRESSES_MAX} addresses")
    for address in addresses:
        _check("address", address, _is_host_address, "a host address such as 192.0.2.10/24")
    if not addresses and (gateways or settings.dns):
        raise InvalidValue("cloud_init.address", "empty if a gateway or a DNS server is given")
    if addresses and settings.network_config:
        raise InvalidValue("cloud_init.address", "combined with a network configuration")
    own = [ip_interface(x) for x in addresses]

    def is_neighbor(text: str) -> bool:
        other = ip_address(text)
        # Hosting providers assign a single address, with a gateway in another subnet.
        is_on_link = any(
            other in x.network or other.is_link_local or x.network.num_addresses == 1
            for x in own
            if x.version == other.version
        )
        is_host = other.is_link_local or is_guest_address(text)
        return is_on_link and is_host and all(other != x.ip for x in own) and "%" not in text

    for gateway in gateways:
        _check("gateway", gateway, is_neighbor, f"another address in {settings.address}")
    if len({ip_address(x).version for x in gateways}) < len(gateways):
        raise InvalidValue("cloud_init.gateway", "several gateways for one IP version")
    if len(settings.dns) > DNS_SERVERS_MAX:
        raise InvalidValue("cloud_init.dns", f"more than {DNS_SERVERS_MAX} servers")
    for server in settings.dns:
        _check("dns", server or "empty", is_guest_address, "an IP address")


def _check(key: str, value: str, is_valid: Callable[[str], object], expected: str) -> None:
    with suppress(ValueError):
        if not value or is_valid(value):
            return
    raise InvalidValue(f"cloud_init.{key}", f"{value[:80]!r} (expected {expected})")


def _is_host_address(text: str) -> bool:
    interface = ip_interface(text)
    ends = (interface.network.network_address, interface.network.broadcast_address)
    is_reserved = interface.network.num_addresses > 2 and interface.ip in ends
    return (
        "/" in text and "%" not in text and is_guest_address(str(interface.ip)) and not is_reserved
    )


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
    settings: CloudInit,
    instance: str,
    host_name: str,
    *,
    identifies_by_mac: bool = True,
    mac: str = "",
    password_hash: str = "",
) -> dict[str, bytes]:
    """Return the content of the NoCloud seed files, by file name.

    `instance` is the instance ID. A new ID makes cloud-init run as on a first boot.
    `identifies_by_mac` adds the vendor data that changes the guest's DHCP client ID. `mac` is
    that of the NIC with the static address. Only `password_hash` is written, never the password.
    """
    meta_data: dict[str, Any] = {"instance-id": instance, "local-hostname": host_name}
    if settings.ssh_keys:
        meta_data["public-keys"] = list(settings.ssh_keys)
    files = {
        "meta-data": _as_yaml(meta_data),
        "user-data": settings.user_data or NO_USER_DATA,
    }
    parts = {}
    if identifies_by_mac:
        default_network = b"" if settings.network_config else _BOOTHOOK_DEFAULT_NETWORK
        parts["cloud-boothook"] = _BOOTHOOK_START + default_network + _BOOTHOOK_END
    if account := _account_config(settings, password_hash):
        parts["cloud-config"] = b"#cloud-config\n%s\n" % _as_yaml(account)
    if settings.guest_agent:
        parts["x-shellscript"] = _INSTALL_GUEST_AGENT
    network = _static_network(settings, mac) if settings.address else settings.network_config
    optional = {"vendor-data": _join_parts(parts), "network-config": network}
    return files | {name: content for name, content in optional.items() if content}


def _account_config(settings: CloudInit, password_hash: str) -> dict[str, Any]:
    """Return the cloud-config for the default user. SSH accepts a password only without a key."""
    # Without `primary_group`, useradd fails if a group has the name, such as Ubuntu's admin.
    user = {"name": settings.user, "primary_group": settings.user}
    config: dict[str, Any] = {"user": user} if settings.user else {}
    if settings.user == "root":
        config["disable_root"] = False
    if password_hash:
        config |= {"password": password_hash, "chpasswd": {"expire": False}}
        config |= {} if settings.ssh_keys else {"ssh_pwauth": True}
    return config


def _static_network(settings: CloudInit, mac: str) -> bytes:
    """Return the network configuration, in version 2. A clone's NIC does not match it."""
    own = [ip_interface(x) for x in settings.address.split()]
    nic: dict[str, Any] = {
        "match": {"macaddress": mac},
        "addresses": [x.with_prefixlen for x in own],
    }
    for gateway in map(ip_address, settings.gateway.split()):
        route: dict[str, Any] = {"to": "0.0.0.0/0" if gateway.version == 4 else "::/0"}
        is_outside = not gateway.is_link_local and all(gateway not in x.network for x in own)
        route |= {"via": str(gateway), **({"on-link": True} if is_outside else {})}
        nic.setdefault("routes", []).append(route)
    if settings.dns:
        nic["nameservers"] = {"addresses": list(settings.dns)}
    return _as_yaml({"version": 2, "ethernets": {"eth0": nic}})


def _as_yaml(value: object) -> bytes:
    """Return JSON that is also YAML. YAML has no surrogate pairs, so emoji are not escaped."""
    text = json.dumps(value, indent=1, ensure_ascii=False)
    return re.sub(r"[\x7f-\uffff]", lambda found: f"\\u{ord(found[0]):04x}", text).encode()


def _join_parts(parts: dict[str, bytes]) -> bytes:
    """Return one part as it is, and several as a MIME archive. The keys are subtypes of text."""
    if len(parts) < 2:
        return b"".join(parts.values())
    head = b'Content-Type: multipart/mixed; boundary="%s"\nMIME-Version: 1.0\n' % _BOUNDARY
    members = (
        b"\n--%s\nContent-Type: text/%s\n\n%s" % (_BOUNDARY, kind.encode(), content)
        for kind, content in parts.items()
    )
    return head + b"".join(members) + b"\n--%s--\n" % _BOUNDARY
