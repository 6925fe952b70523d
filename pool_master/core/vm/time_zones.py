"""The pool's time zone, and the zones of its schedules.

Every schedule stores its own zone, which is the pool's zone at the time of its creation. Changing
the pool's zone therefore never moves an existing schedule (ADR 67).
"""

from pool_master.core.log import events as ev
from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import command
from pool_master.core.state.pool_record import PoolRecord
from shared.protocol.time_zones import zone_error
from shared.xenapi.enums import Role
from shared.xenapi.errors import ValueNotSupported


@call(command, role=Role.POOL_OPERATOR, of="pool")
def set_time_zone(self: PoolRecord, value: str) -> list[ev.Event]:
    """vmpool's own: set the time zone of new schedules, by an IANA name such as Europe/Berlin.

    Existing schedules keep their zones, and so their times.
    """
    validate_zone(value)
    if value == self.time_zone:
        return []
    return [ev.FieldSet(object_class="pool", ref=self.ref, field="time_zone", value=value)]


def validate_zone(name: str) -> None:
    """Raise ValueNotSupported unless the name is a time zone that this master knows."""
    if error := zone_error(name):
        raise ValueNotSupported("time_zone", name, error)
