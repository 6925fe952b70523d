"""Tells users of the step that a Windows guest needs, when a backup schedule first covers it."""

from collections.abc import Iterable
from typing import Final

from pool_master.core.log.context import Context
from pool_master.core.log.events import Event
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.alerts import catalog
from shared.xenapi.enums import MessageClass
from shared.xenapi.windows import is_windows_guest, vss_advice

VMS_LISTED_MAX: Final = 10


def windows_notice(pool: Pool, context: Context, newly_covered: Iterable[Vm]) -> list[Event]:
    """Return one alert about those of the VMs that run Windows and are quiesced, if any."""
    vms = [vm for vm in newly_covered if vm.config.quiesce and _is_windows(pool, vm)]
    if not vms:
        return []
    kind, is_single = catalog.VM_BACKUP_WINDOWS_STEP, len(vms) == 1
    return [
        new_alert_event(
            f"{context.command_id}/{kind}",
            kind,
            vss_advice(join_truncated([x.config.name_label for x in vms], VMS_LISTED_MAX)),
            cls=MessageClass.VM if is_single else MessageClass.POOL,
            obj_uuid=vms[0].uuid if is_single else pool.record.uuid,
        )
    ]


def _is_windows(pool: Pool, vm: Vm) -> bool:
    metrics = pool.vm_guest_metrics.get(vm.guest_metrics)
    return is_windows_guest(vm.config.platform, metrics.os_version if metrics else {})
