"""Which security groups a VIF has, whether it is new, moved, copied or from another pool (I65)."""

import re
from collections.abc import Iterable
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.schema.adjustment import Adjustment
from pool_master.core.state.derived import Index
from pool_master.core.state.network import Vif, VifConfig
from pool_master.core.state.pool import Pool
from pool_master.core.state.security_group import SecurityGroup
from pool_master.core.state.with_changes import with_changes
from shared.network.security_rules import GROUPS_PER_VIF_MAX
from shared.xenapi.errors import InvalidValue, OperationNotAllowed
from shared.xenapi.refs import NetworkRef

FIELD: Final = "security_groups"
NAME_CHARACTERS_MAX: Final = 64
_NAME: Final = re.compile(r"\w([\w .:/-]*\w)?")
_BY_NAME: Final = Index[SecurityGroup]("security_groups", lambda group: group.config.name_label)
_VIFS_BY_GROUPS: Final = Index[Vif]("vifs", lambda vif: vif.config.security_groups)


def group_named(pool: Pool, name: str) -> SecurityGroup | None:
    """Return the group with this name, if there is one."""
    return next(iter(_BY_NAME.find(pool, name)), None)


def missing_groups(pool: Pool, names: Iterable[str]) -> tuple[str, ...]:
    """Return the names that no group has."""
    return tuple(name for name in names if not _BY_NAME.total(pool, name))


def vifs_with_group(pool: Pool, name: str) -> list[Vif]:
    """Return the VIFs that have a group, except those of snapshots."""
    found = (
        x
        for key in _VIFS_BY_GROUPS.keys(pool)
        if name in key
        for x in _VIFS_BY_GROUPS.find(pool, key)
    )
    return [vif for vif in found if not pool.vms[vif.config.VM].is_a_snapshot]


def check_name(name: str, field: str) -> None:
    """Raise InvalidValue about `field` unless a group can have this name."""
    if len(name) > NAME_CHARACTERS_MAX or not _NAME.fullmatch(name):
        why = f"use up to {NAME_CHARACTERS_MAX} letters, digits, spaces and the characters _.:/-"
        raise InvalidValue(field, f"{name[: 2 * NAME_CHARACTERS_MAX]} ({why})")


def checked_names(
    pool: Pool, names: Iterable[str], *, may_be_missing: bool = False
) -> tuple[str, ...]:
    """Return the names for a VIF or a network, sorted and without repetitions.

    Raises:
        InvalidValue: There are too many, or one names no group.
    """
    unique = tuple(sorted(set(names)))
    if len(unique) > GROUPS_PER_VIF_MAX:
        raise InvalidValue(FIELD, f"{len(unique)} groups (a NIC can have {GROUPS_PER_VIF_MAX})")
    for name in unique:
        check_name(name, FIELD)
    if not may_be_missing and (missing := missing_groups(pool, unique)):
        raise InvalidValue(FIELD, f"{missing[0]} (the pool has no security group with this name)")
    return unique


def default_groups(pool: Pool, network: NetworkRef) -> tuple[str, ...]:
    """Return the groups that a network gives to new and moved VIFs."""
    return pool.networks[network].config.default_security_groups


def assert_no_trunks(config: VifConfig) -> None:
    """Refuse a VIF with both groups and trunks, because the rules pass no tagged frames."""
    if config.security_groups and config.trunks:
        raise OperationNotAllowed("a NIC cannot have both security groups and VLAN trunks")


def derived_vif(
    pool: Pool, config: VifConfig, *, is_new: bool = True
) -> tuple[VifConfig, list[Adjustment]]:
    """Return the settings of a VIF that is copied from elsewhere, and what to tell the user.

    A new VIF without groups gets its network's. One with a missing group keeps the name, which
    allows nothing, and is disconnected.
    """
    names = config.security_groups or (default_groups(pool, config.network) if is_new else ())
    notes = []
    if names and config.trunks:
        notes.append(Adjustment("trunks", "its network has default security groups", config.trunks))
    if missing := missing_groups(pool, names):
        why = f"the pool lacks the security group {', '.join(missing)}. Create it, and connect the NIC"
        notes.append(Adjustment("disconnected", why, config.disconnected, True))
    trunks, is_cut = () if names else config.trunks, config.disconnected or bool(missing)
    return with_changes(config, security_groups=names, trunks=trunks, disconnected=is_cut), notes


def moved_vif(pool: Pool, config: VifConfig, network: NetworkRef) -> VifConfig:
    """Return a VIF's settings in another network, whose default groups replace the old network's."""
    names = config.security_groups
    if network != config.network and names in {(), default_groups(pool, config.network)}:
        names = default_groups(pool, network) or names
    return with_changes(config, network=network, security_groups=names)


def move_events(pool: Pool, vif: Vif, network: NetworkRef) -> list[ev.Event]:
    """Return the events that give a VIF the settings of `moved_vif`."""
    names = moved_vif(pool, vif.config, network).security_groups
    assigned = ev.FieldSet(object_class="VIF", ref=vif.ref, field=FIELD, value=names)
    return [
        *[assigned] * (names != vif.config.security_groups),
        nev.VifMoved(vif=vif.ref, network=network),
    ]
