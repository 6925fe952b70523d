"""SR.set_shared and PBD.set_device_config, which change how hosts access an SR."""

from pool_master.core.log import events as ev
from pool_master.core.rules.calls import call
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.schema.datamodel import StringMap, command
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Pbd, Sr
from pool_master.core.storage.pbd import assert_same_location, assert_sr_idle
from shared.storage.drivers.ceph import KEY_SECRET
from shared.storage.luns import CHAP_SECRET
from shared.storage.sr_types import type_named
from shared.xenapi.enums import Role
from shared.xenapi.errors import InvalidValue, SrHasMultiplePbds, SrOperationNotSupported
from shared.xenapi.refs import PbdRef


@call(command, role=Role.POOL_OPERATOR)
def set_shared(pool: Pool, sr: Sr, value: bool) -> list[ev.Event]:
    """Set whether several hosts can use the SR concurrently.

    This is possible only for the type "file". For other types, the value is fixed. Several hosts
    may have a PBD for a shared SR. PBD.create connects them.
    """
    if value == sr.shared:
        return []
    if type_of(sr).is_shared is not None:
        raise SrOperationNotSupported(sr.ref)
    if not value and len(pool.linked_refs("SR.PBDs", sr.ref)) > 1:
        raise SrHasMultiplePbds(sr.ref)
    return [ev.FieldSet(object_class="SR", ref=sr.ref, field="shared", value=value)]


@call(command, role=Role.POOL_OPERATOR, waits=True, of="PBD")
def set_device_config(
    pool: Pool, self: Pbd, value: StringMap, *, all_hosts: bool = False
) -> list[ev.Event]:
    """Change how the host connects to the SR.

    The PBD must be unplugged, unless only the CHAP password or the Ceph key changes. The location
    must be the same as on the other hosts. With `all_hosts`, a vmpool extension, a new password is
    also set for the hosts with the same other settings. The CHAP password is `chappassword`, and
    the Ceph key is `key`.
    """
    sr = pool.srs[self.SR]
    assert_sr_idle(sr)
    if self.currently_attached and not _is_password_change(self.device_config, value):
        raise InvalidValue("currently_attached", "true")
    type_named(sr.type).parse(value).validate()
    try:
        assert_same_location(pool, sr, value, except_pbd=self.ref)
    except InvalidValue as error:
        if not type_of(sr).has_files:
            raise
        config = type_of(sr).parse(value)
        advice = "all hosts need the same location: change it with `vmpool sr relocate`"
        given = config.share or config.location
        raise InvalidValue(error.parameters[0], f"{given} ({advice})") from None
    pbds = (pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("SR.PBDs", sr.ref))
    return [
        ev.FieldSet(object_class="PBD", ref=pbd.ref, field="device_config", value=value)
        for pbd in pbds
        if pbd.ref == self.ref or (all_hosts and _is_password_change(pbd.device_config, value))
    ]


def _is_password_change(old: StringMap, new: StringMap) -> bool:
    """Return whether `old` has a password, and `new` differs from it in nothing else."""
    ids = {key: new[key] for key in (CHAP_SECRET, KEY_SECRET) if key in old and key in new}
    return bool(ids) and new == {**old, **ids}
