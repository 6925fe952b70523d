"""Compares a pool with a scenario's expected states, fields, alerts and event counts.

The event log and the hypervisors must agree on a VM's power state and host. The states of hosts and
tasks are taken from the event log alone.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Final

from pool_master.core.api.classes import CLASS_BY_NAME
from pool_master.core.schema.marshal import field_value
from pool_master.core.state.vm import Vm
from shared.forecast.results import VmForecast
from shared.protocol.messages import DomainState
from shared.xenapi.enums import PowerState
from shared.xenapi.refs import HostRef, TaskRef
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.checks.log_checks import PRESERVED
from vmpool.simulator.scenarios.scenario import DOWNTIME_LIMIT, split_key
from vmpool.simulator.world.cluster import Cluster

STATES: Final = {DomainState.RUNNING: "Running", DomainState.PAUSED: "Paused"}


@dataclass(slots=True)
class ReferenceNames:
    """Maps the names in a scenario to XenAPI references."""

    refs: dict[str, str] = field(default_factory=dict)

    def bind(self, name: str, ref: str) -> None:
        """Assign a reference to a name."""
        self.refs[name] = ref

    def to_names(self, value: Any) -> Any:
        """Return the value with all known references replaced by their names, recursively."""
        match value:
            case str():
                return next((name for name, ref in self.refs.items() if ref == value), value)
            case list() | tuple():
                return [self.to_names(item) for item in value]
            case dict():
                return {self.to_names(key): self.to_names(item) for key, item in value.items()}
            case _:
                return value


class Expectations:
    """Evaluates a scenario's expectations against one cluster.

    `downtimes` returns the longest outage so far of each VM that has had one.
    """

    def __init__(
        self,
        cluster: Cluster,
        checks: Checks,
        names: ReferenceNames,
        *,
        downtimes: Callable[[], Sequence[VmForecast]] = tuple,
    ) -> None:
        self._downtimes = downtimes
        self._cluster = cluster
        self._checks = checks
        self._names = names
        self._since = 0
        self._counts: Counter[str] = Counter()
        self._old_alerts: tuple[str, ...] = ()

    def begin(self) -> None:
        """Count only the events and alerts that occur from now on."""
        self._since = len(self._checks.recorded)
        self._counts.clear()
        self._old_alerts = tuple(self._checks.pool.alerts)

    def differences(self, wanted: dict[str, Any]) -> list[str]:
        """Describe each expectation in `wanted` that does not currently hold.

        `wanted` maps an object's name to its expected state, or "NAME.ATTRIBUTE" to the expected
        value.
        """
        downtimes = cache(self._downtimes)
        return [text for key, x in wanted.items() for text in self._difference(key, x, downtimes)]

    def _difference(
        self, key: str, wanted: Any, downtimes: Callable[[], Sequence[VmForecast]]
    ) -> Iterator[str]:
        name, attribute = split_key(key, self._names.refs)
        if attribute == DOWNTIME_LIMIT:
            own = (x for x in downtimes() if x.vm == self._names.refs[name])
            yield from filter(None, (describe_excess(x, wanted) for x in own))
            return
        if attribute:
            seen = self._attribute(name, attribute)
            if seen != wanted:
                yield f"{key} is {seen!r}, not {wanted!r}"
            return
        seen = self.state_of(name)
        if not any(state_matches(choice, seen) for choice in wanted.split(" or ")):
            yield f"{name} is {seen}, not {wanted}"

    # --- states

    def state_of(self, name: str) -> str:
        """Return the state of the named master, VM, host or task, in scenario notation.

        Examples are "leader", "Running on host1", "unreachable" and "pending". An object that does
        not exist is "gone". A running or paused VM whose host is offline is "stranded on HOST". For
        other VMs, "(in truth ...)" is appended if the hypervisors disagree with the event log.
        """
        masters = {node.name: node for node in self._cluster.masters}
        if name in masters:
            node = masters[name]
            return "down" if not node.is_up else "leader" if node.leads else "standby"
        ref = self._names.refs.get(name, "")
        pool = self._checks.pool
        if (vm := self._checks.vm(ref)) is not None:
            return self._vm_state(vm)
        if HostRef(ref) in pool.hosts:
            is_silent = pool.hosts[HostRef(ref)].is_unreachable
            return (
                "unreachable"
                if is_silent
                else "live"
                if pool.may_run_guests(HostRef(ref))
                else "lost"
            )
        if (task := pool.tasks.get(TaskRef(ref))) is not None:
            return " ".join(self._names.to_names([task.status.value, *task.error_info]))
        return "gone"

    def _vm_state(self, vm: Vm) -> str:
        state, resident_on = vm.power_state.value, self._host_name(vm.resident_on)
        actual = sorted(
            f"{STATES[seen]} on {host}"
            for host in self._cluster.store.hosts()
            if host not in self._cluster.store.frozen
            for domain in self._cluster.fabric.domains(host)
            if domain.config.vm_uuid == vm.uuid
            and (seen := PRESERVED.get(domain.state, domain.state)) in STATES
            and domain.domid >= 0
            and not domain.is_frozen
        )
        if vm.power_state in (PowerState.RUNNING, PowerState.PAUSED):
            logged = f"{state} on {resident_on}"
            if self._checks.pool.is_host_offline(vm):
                return f"stranded on {resident_on}"
            return logged if actual == [logged] else f"{logged} (in truth {_join_states(actual)})"
        return state if not actual else f"{state} (in truth {_join_states(actual)})"

    def _host_name(self, ref: HostRef) -> str:
        host = self._checks.pool.hosts.get(ref)
        return host.name_label if host is not None else "no host"

    # --- fields

    def _attribute(self, name: str, attribute: str) -> Any:
        pool = self._checks.pool
        if name == "log":
            recorded = self._checks.recorded
            self._counts.update(type(x.event).__name__ for x in recorded[self._since :])
            self._since = len(recorded)
            return self._counts[attribute]
        ref = pool.record.ref if name == "pool" else self._names.refs.get(name, "")
        for class_name in ("pool", "host", "VM"):
            record = pool.tables[class_name].get(ref)
            if record is not None:
                return self._value(class_name, record, attribute)
        return "gone"

    def _value(self, class_name: str, record: Any, attribute: str) -> Any:
        extra_fields: dict[tuple[str, str], Callable[[], Any]] = {
            ("VM", "starts"): lambda: sum(
                count for (uuid, _), count in self._checks.starts.items() if uuid == record.uuid
            ),
            ("host", "lost_count"): lambda: record.lost_count,
        }
        if attribute == "alerts":
            return self._alerts_about(record.uuid)
        if (class_name, attribute) in extra_fields:
            return extra_fields[class_name, attribute]()
        model_field = CLASS_BY_NAME[class_name].field(attribute)
        assert model_field is not None
        return self._names.to_names(field_value(self._checks.pool, record, model_field))

    def _alerts_about(self, uuid: str) -> list[str]:
        """Return the names of the alerts about an object since the first step, in order."""
        return [
            alert.name
            for ref, alert in self._checks.pool.alerts.items()
            if alert.obj_uuid == uuid and ref not in self._old_alerts
        ]


def describe_excess(vm: VmForecast, limit_s: float) -> str:
    """Describe how a VM's outage exceeds a limit for its downtime; "" if it does not."""
    if vm.downtime_s is None:
        state = "is still waiting for its restart" if vm.is_delayed else "stays down"
        return f"{vm.name} {state}. {vm.reason}"
    if vm.downtime_s <= limit_s:
        return ""
    waits = ", ".join(f"{wait.cause} {wait.seconds:g} s" for wait in vm.waits)
    return f"{vm.name} is down for {vm.downtime_s:g} s instead of at most {limit_s:g} s ({waits})"


def state_matches(expected: str, actual: str) -> bool:
    """Return whether the observed state matches the expected one.

    Examples of `expected` are "Running" (on any host), "Running on host2" and "Running off host1"
    (on any other host). A state with "(in truth ...)", on which the event log and the hypervisors
    disagree, never matches.
    """
    state, *where = expected.split()
    parts = actual.split()
    if not where:
        # Any host matches, provided that the event log and the hypervisors agree.
        return parts[0] == state and "truth" not in actual
    if where[0] == "off":
        return parts[0] == state and "truth" not in actual and parts[2:] != where[1:]
    if where[0] == "on":
        return parts == [state, *where]
    return parts[: len(where) + 1] == [state, *where] and "truth" not in actual


def _join_states(states: list[str]) -> str:
    return " and ".join(states) or "nowhere"
