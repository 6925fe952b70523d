"""Completes a new VM's cloud-init settings from the seed disk of its template.

cloud-init reads only one seed disk, so the new one must repeat what the request does not change.
"""

import re
from collections.abc import Mapping
from contextlib import suppress

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from pool_master.core.rules.hardware.cloud_init import CloudInit
from pool_master.core.rules.hardware.guest_yaml import has_static_addresses
from shared.xenapi.errors import InvalidValue


class _MetaData(Struct):
    keys: tuple[str, ...] = field(default=(), name="public-keys")


class _User(Struct):
    name: str = ""


class _Account(Struct):
    user: _User = field(default_factory=_User)
    password: str = ""


def inherit_seed(settings: CloudInit, files: Mapping[str, bytes]) -> tuple[CloudInit, str]:
    """Return `settings` with the omitted parts of a seed's `files`, and an inherited password hash.

    Keys, a password or user data replace all three, so that the template's owner keeps no login.
    Network data is not inherited if it names a MAC address or has a static address.
    """
    meta_data, account = _MetaData(), _Account()
    with suppress(msgspec.DecodeError):
        meta_data = msgspec.json.decode(files.get("meta-data", b""), type=_MetaData)
        found = re.search(rb"(?ms)^#cloud-config\n(\{.*?^\})", files.get("vendor-data", b""))
        account = msgspec.json.decode(found[1], type=_Account) if found else account
    settings = replace(settings, user=settings.user or account.user.name)
    network = files.get("network-config", b"")
    if not (settings.address or settings.network_config) and _suits_copies(network):
        settings = replace(settings, network_config=network)
    if settings.ssh_keys or settings.password or settings.user_data:
        return settings, ""
    user_data = files.get("user-data", b"")
    return replace(settings, ssh_keys=meta_data.keys, user_data=user_data), account.password


def _suits_copies(network: bytes) -> bool:
    try:
        return not (has_static_addresses(network) or re.search(rb"mac_?address", network))
    except InvalidValue:
        return False
