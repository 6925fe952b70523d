"""API methods of the class security_group, and those that assign groups to VIFs and networks."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated, Final

from pool_master.core.devices.vif_locks import apply_vif_change
from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log.context import Context
from pool_master.core.rules.calls import call
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.rules.networks.security_groups import (
    FIELD,
    assert_no_trunks,
    check_name,
    checked_names,
    group_named,
    missing_groups,
    vifs_with_group,
)
from pool_master.core.rules.networks.vifs import assert_hosts_are_able
from pool_master.core.schema.datamodel import (
    STRING,
    command,
    map_of,
    operation,
    query,
    record_of,
    set_of,
    shell_call,
)
from pool_master.core.state.network import Network, Vif
from pool_master.core.state.pool import Pool
from pool_master.core.state.security_group import SecurityGroup, SecurityGroupConfig
from pool_master.core.state.with_changes import with_changes
from shared.network.security_rules import (
    PAIRS_PER_GROUP_MAX,
    RULE_CHARACTERS_MAX,
    RULES_PER_GROUP_MAX,
    Rule,
    count_pairs,
    parse_rule,
)
from shared.xenapi.enums import Role
from shared.xenapi.errors import InvalidValue, OperationNotAllowed
from shared.xenapi.refs import SecurityGroupRef, VifRef, VmRef, derive, derive_ref

USERS_NAMED_MAX: Final = 10


def created_group(context: Context) -> SecurityGroupRef:
    """Return the reference of the group that this command creates."""
    return SecurityGroupRef(derive_ref(context.command_id, "security_group"))


@call(command, role=Role.POOL_OPERATOR, result=created_group)
def create(
    pool: Pool, context: Context, args: Annotated[SecurityGroupConfig, record_of("security_group")]
) -> list[ev.Event]:
    """Create a security group, and return its reference.

    The name has up to 64 letters, digits, spaces and the characters `_.:/-`, and must be new.
    Without `rules`, the group allows all outgoing traffic.
    """
    if created_group(context) in pool.security_groups:
        return []
    name = args.name_label
    check_name(name, "name_label")
    if group_named(pool, name):
        raise OperationNotAllowed(f"a security group is already named {name}")
    config, uuid = (
        with_changes(args, rules=_checked_rules(args.rules)),
        derive(context.command_id, "security_group"),
    )
    return [nev.SecurityGroupCreated(group=created_group(context), uuid=uuid, config=config)]


@call(command, role=Role.POOL_OPERATOR)
def destroy(pool: Pool, self: SecurityGroup) -> list[ev.Event]:
    """Destroy a group that neither a VIF nor a network has. The VIFs of snapshots do not count."""
    name = self.config.name_label
    vms = (pool.vms[vif.config.VM].config for vif in vifs_with_group(pool, name))
    networks = (
        x.config for x in pool.networks.values() if name in x.config.default_security_groups
    )
    if users := sorted(
        {x.name_label for x in vms} | {f"the network {x.name_label}" for x in networks}
    ):
        raise OperationNotAllowed(
            f"the security group {name} is used by {join_truncated(users, USERS_NAMED_MAX)}: "
            "remove it there first"
        )
    return [nev.SecurityGroupDestroyed(group=self.ref)]


@call(command, role=Role.POOL_OPERATOR)
def set_rules(self: SecurityGroup, value: tuple[str, ...]) -> list[ev.Event]:
    """Replace the group's rules. Hosts apply them to running guests within a few seconds.

    Connections that only a removed rule has allowed end. A malformed rule is INVALID_VALUE, and so
    are more than 200 rules.
    """
    rules = _checked_rules(value)
    changed = ev.FieldSet(object_class="security_group", ref=self.ref, field="rules", value=rules)
    return [] if rules == self.config.rules else [changed]


@call(command, role=Role.POOL_OPERATOR)
def add_rules(self: SecurityGroup, value: str) -> list[ev.Event]:
    """Add a rule, unless the group has it."""
    return set_rules(self, (*self.config.rules, value))


@call(command, role=Role.POOL_OPERATOR)
def remove_rules(self: SecurityGroup, value: str) -> list[ev.Event]:
    """Remove a rule. One that the group lacks is INVALID_VALUE, so that no port stays open unseen."""
    if (rule := str(_parse(value))) not in self.config.rules:
        raise InvalidValue("rules", f"{rule} (the group {self.config.name_label} has no such rule)")
    return set_rules(self, tuple(x for x in self.config.rules if x != rule))


def _checked_rules(texts: Iterable[str]) -> tuple[str, ...]:
    unique = dict.fromkeys(texts)
    # A repeated rule may have another spelling, so one more is parsed.
    rules = dict.fromkeys(map(_parse, unique)) if len(unique) <= RULES_PER_GROUP_MAX + 1 else {}
    if len(rules or unique) > RULES_PER_GROUP_MAX:
        raise InvalidValue("rules", f"{len(unique)} rules (a group can have {RULES_PER_GROUP_MAX})")
    if (pairs := count_pairs(rules)) > PAIRS_PER_GROUP_MAX:
        why = f"a group can have {PAIRS_PER_GROUP_MAX}"
        raise InvalidValue("rules", f"{pairs} pairs of a prefix and a port range ({why})")
    return tuple(map(str, rules))


def _parse(text: str) -> Rule:
    try:
        # Hosts parse the stored spelling, which can be longer.
        return parse_rule(str(parse_rule(text)))
    except ValueError as error:
        raise InvalidValue("rules", f"{text[:RULE_CHARACTERS_MAX]} ({error})") from None


@call(query, returns=set_of(STRING))
def get_missing(pool: Pool, names: tuple[str, ...]) -> tuple[str, ...]:
    """Return those of the names that no group has. Replication asks the other pool this."""
    return missing_groups(pool, names)


@call(query)
def get_VIFs(pool: Pool, self: SecurityGroup) -> tuple[VifRef, ...]:
    """Return the VIFs that have the group, except those of snapshots."""
    return tuple(vif.ref for vif in vifs_with_group(pool, self.config.name_label))


@call(operation, of="VIF", role=Role.POOL_OPERATOR)
def set_security_groups(
    pool: Pool, context: Context, self: Vif, value: tuple[str, ...]
) -> list[ev.Event]:
    """vmpool extension: give the VIF up to 8 security groups by name, or none for all traffic.

    For a running guest, the call ends when its host enforces them. A host that cannot is
    VM_INCOMPATIBLE_WITH_THIS_HOST. A VIF with `trunks` is OPERATION_NOT_ALLOWED.
    """
    config = with_changes(self.config, security_groups=checked_names(pool, value))
    assert_no_trunks(config)
    assert_hosts_are_able(pool, config)
    setting = ev.FieldSet(
        object_class="VIF", ref=self.ref, field=FIELD, value=config.security_groups
    )
    return apply_vif_change(pool, context, self, setting, is_same=config == self.config)


@call(command, of="network", role=Role.POOL_OPERATOR)
def set_default_security_groups(
    pool: Pool, self: Network, value: tuple[str, ...]
) -> list[ev.Event]:
    """vmpool extension: set the groups of VIFs that are created in the network, or moved into it.

    Existing VIFs keep theirs. So does a new or moved VIF that has groups of its own.
    """
    names, field = checked_names(pool, value), "default_security_groups"
    return [ev.FieldSet(object_class="network", ref=self.ref, field=field, value=names)]


@call(
    shell_call,
    name="get_filter_status",
    of="VM",
    role=Role.READ_ONLY,
    returns=map_of(STRING, map_of(STRING, STRING)),
    errors=("HANDLE_INVALID",),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetFilterStatus:
    """vmpool extension: ask the VM's host about the security groups of its attached VIFs.

    The result has an entry for each such VIF with groups, by its device. `state` is "applied" if the
    host enforces the latest rules, "pending" if not, or "unknown" if it does not respond. `dropped`
    counts the packets that the rules have dropped on this host.
    """

    self: VmRef
