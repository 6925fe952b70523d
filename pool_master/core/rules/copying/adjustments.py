"""Adjusts records that come from an import, a restore, a failover or another pool.

A setter or constructor refuses an invalid value, because its caller can correct the value. An
import or a restore must succeed with the data that exists. It passes each record through
`adjust_record`, and reports all changes to the user in one alert about the VM.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from msgspec import Struct

from pool_master.core.log.context import Context
from pool_master.core.rules.access.protected_settings import drop_forbidden, role_of_actor
from pool_master.core.rules.copying.derivation import Derivation, apply_part_policies
from pool_master.core.schema.adjustment import Adjustment
from pool_master.core.schema.ranges import clamp_record
from pool_master.core.state.alert import AlertRaised, new_alert_event
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import VmConfig
from shared.alerts import catalog
from shared.xenapi.enums import MessageClass

ADJUSTMENTS_LISTED_MAX: Final = 20


def adjust_record[Record: Struct](
    pool: Pool, context: Context, class_name: str, record: Record, *, old: Record | None = None
) -> tuple[Record, list[Adjustment]]:
    """Return the record as the pool stores it for this caller, and the changes that were made.

    A setting that the caller's role may not set gets its default, or its value in `old`, which is
    the record that this one replaces. Values outside the limits of the XenAPI class `class_name`
    are then clamped.
    """
    permitted, dropped = drop_forbidden(role_of_actor(context.actor), record, old)
    clamped, changes = clamp_record(class_name, permitted)
    return clamped, [*dropped, *changes]


def adjust_vm(
    pool: Pool,
    context: Context,
    derivation: Derivation,
    config: VmConfig,
    *,
    old: VmConfig | None = None,
) -> tuple[VmConfig, list[Adjustment]]:
    """Return the settings of a VM that is derived from `config`, and the adjustments to report.

    The rules for `derivation` (derivation.py) are applied first, and are not reported. Then
    `adjust_record` follows.
    """
    settings = apply_part_policies(derivation, config, pool=pool, identity=context.command_id)
    return adjust_record(pool, context, "VM", settings, old=old)


def label_with_device(label: str, adjustments: Sequence[Adjustment]) -> list[Adjustment]:
    """Return the adjustments, each labeled with the name of its device, such as "VIF 0"."""
    return [replace(each, part=f"{each.part} of {label}") for each in adjustments]


def report_adjustments(
    vm_uuid: str, name: str, adjustments: Sequence[Adjustment], identity: str
) -> list[AlertRaised]:
    """Return the event for an alert that lists the adjustments, or no event if there are none.

    `name` is the VM's name. The alert's reference is derived from `identity`.
    """
    if not adjustments:
        return []
    sentences = [str(each) for each in adjustments[:ADJUSTMENTS_LISTED_MAX]]
    if unlisted := len(adjustments[ADJUSTMENTS_LISTED_MAX:]):
        sentences.append(f"{unlisted} more settings were adjusted.")
    return [
        new_alert_event(
            f"{identity}/adjustments",
            catalog.VM_SETTINGS_ADJUSTED,
            f"{name}: {' '.join(sentences)}",
            cls=MessageClass.VM,
            obj_uuid=vm_uuid,
        )
    ]
