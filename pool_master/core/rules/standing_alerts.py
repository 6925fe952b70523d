"""Keeps an alert active for each VM that has a problem, for as long as the problem lasts.

The alerts are derived from the pool's state in each round. An alert that was dismissed or evicted
therefore returns, and nothing but the end of the problem resolves it.

A few VMs get an alert of their own. Further VMs are named in at most 16 shared alerts, so that the
failure of a store or an SR does not displace all other alerts.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from pool_master.core.log.context import Context
from pool_master.core.log.events import Event
from pool_master.core.rules.alerts import active_alerts, resolve
from pool_master.core.rules.names import has_text
from pool_master.core.state.alert import Alert, new_alert_event
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.alerts.alert_type import AlertType
from shared.xenapi.enums import MessageClass

OWN_ALERTS_MAX: Final = 50
NAME_CHARACTERS_MAX: Final = 64
_GROUP_PREFIX: Final = "further VMs "


class VmProblem(NamedTuple):
    """A VM's problem, with the `about` key of its alert, and a function of both for the text."""

    vm: Vm
    about: str
    describe: Callable[[Vm, str], str]


def reconcile_alerts(
    pool: Pool,
    context: Context,
    kind: AlertType,
    problems: Iterable[VmProblem],
    *,
    summary: str,
    shared_kind: AlertType | None = None,
) -> list[Event]:
    """Return the events after which the active alerts of this type report exactly `problems`.

    `summary` begins the text of a shared alert, and is followed by the names of its VMs. Shared
    alerts have the type `shared_kind`, by default `kind`.
    """
    alerts = [
        *active_alerts(pool, kind),
        *(active_alerts(pool, shared_kind) if shared_kind else ()),
    ]
    active = {(x.obj_uuid, x.about): x for x in alerts}
    wanted, groups = dict[tuple[str, str], str](), defaultdict[str, dict[str, str]](dict)
    for vm, about, describe in sorted(problems, key=lambda x: (x.vm.uuid, x.about) not in active):
        if len(wanted) < OWN_ALERTS_MAX:
            wanted[vm.uuid, about] = describe(vm, about)
        else:
            groups[_group_of(vm)][vm.uuid] = vm.config.name_label[:NAME_CHARACTERS_MAX]
    for group, names in groups.items():
        wanted[pool.record.uuid, group] = f"{summary}: {', '.join(sorted(names.values()))}."
    events = resolve(x for x in alerts if not _is_current(x, wanted, active))
    for (uuid, about), text in wanted.items():
        known = active.get((uuid, about))
        if known is None or not has_text(pool, known, text):
            is_shared = uuid == pool.record.uuid
            cls = MessageClass.POOL if is_shared else MessageClass.VM
            as_kind = (is_shared and shared_kind) or kind
            identity = f"{context.command_id}/{kind}/{uuid}/{about}"
            raised = new_alert_event(identity, as_kind, text, cls=cls, obj_uuid=uuid, about=about)
            # An alert that only gets a new text is not sent again.
            events.append(
                with_changes(raised, message=known.ref, uuid=known.uuid) if known else raised
            )
    return events


def is_named_in(alert: Alert, vm: Vm) -> bool:
    """Return whether an alert of `reconcile_alerts` names the VM."""
    if alert.cls is MessageClass.POOL:
        name = vm.config.name_label[:NAME_CHARACTERS_MAX]
        return alert.about == _group_of(vm) and name in alert.body
    return alert.obj_uuid == vm.uuid


def _group_of(vm: Vm) -> str:
    return _GROUP_PREFIX + vm.uuid[0]


def _is_current(
    alert: Alert, wanted: dict[tuple[str, str], str], newest: dict[tuple[str, str], Alert]
) -> bool:
    key = alert.obj_uuid, alert.about
    return key in wanted and newest[key] == alert
