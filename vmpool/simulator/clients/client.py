"""XenAPI clients that log in, make calls, lose connections and retry, as real ones do.

They work with both simulated and real pools. A client makes one call at a time. After HOST_IS_SLAVE
it follows the redirect to the leader. After HOST_STILL_BOOTING or a dropped connection it continues
after a delay, without knowing whether its call was executed.
"""

import asyncio
import random
from collections.abc import Container, Mapping
from typing import Any, Final

from msgspec import msgpack

from pool_master.core.schema.default_records import PLAIN_VM
from pool_master.shell.http.calls import Call, Failure
from vmpool.simulator.checks.log_checks import Acknowledgement, LogChecks
from vmpool.simulator.world.port import ConnectionDropped, World

# About 400 s, which is longer than any outage of the masters that a seed draws.
ATTEMPTS_MAX: Final = 1_000
RETRY_DELAY_S: Final = 1.0
TASK_POLLS_MAX: Final = 200
MIB: Final = 1 << 20

NEW_VM: Final = PLAIN_VM | {
    "memory_static_max": str(600 * MIB),
    "memory_dynamic_max": str(600 * MIB),
    "memory_dynamic_min": str(600 * MIB),
    "memory_static_min": str(128 * MIB),
    "actions_after_crash": "restart",
}
LIKELY_OPERATIONS: Final = {
    "Halted": ("start", "start", "start_on", "destroy"),
    "Running": (
        "pause",
        "pool_migrate",
        "pool_migrate",
        "clean_shutdown",
        "clean_reboot",
        "hard_shutdown",
        "hard_reboot",
        "power_state_reset",
        "power_state_reset",
    ),
    "Paused": ("unpause", "unpause", "hard_shutdown", "hard_reboot", "power_state_reset"),
}
# The operations of a client that mostly migrates VMs.
MIGRATING_OPERATIONS: Final = {
    "Halted": ("start",),
    "Running": (*("pool_migrate",) * 5, "hard_shutdown"),
    "Paused": ("unpause",),
}
ALL_OPERATIONS: Final = tuple(
    dict.fromkeys(name for names in LIKELY_OPERATIONS.values() for name in names)
)


class Refused(Exception):
    """A call failed with a XenAPI error. `description` is its code and parameters."""

    def __init__(self, description: list[str]) -> None:
        super().__init__(" ".join(description))
        self.description = description
        self.code = description[0]


class Unreachable(Exception):
    """No leader has responded within ATTEMPTS_MAX attempts."""


class Session:
    """An API session that finds the leader, and logs in again when necessary.

    It logs in as root, or with the API token `token` if one is given.
    """

    def __init__(self, world: World, rng: random.Random, *, token: str = "") -> None:
        self.uuid = ""
        # Root needs no password on a master's machine. A client with a token connects remotely.
        self._login = ["token", token] if token else ["root", world.password]
        self._world = world
        self._rng = rng
        self._address = ""
        self._ref = ""

    async def call(self, method: str, *values: Any, key: str = "") -> Any:
        """Call an API method, retrying until a leader responds, and return the result.

        `key` is the call's idempotency key, if any.

        Raises:
            Refused: the call failed with an error that is not about the leadership or the session.
            ConnectionDropped: the connection broke during the call, which may have been executed.
            Unreachable: all attempts have failed.
        """
        for _ in range(ATTEMPTS_MAX):
            if not self._ref and not await self._log_in():
                continue
            try:
                return await self._call_once(method, [self._ref, *values], key)
            except ConnectionDropped:
                self._disconnect()
                raise
            except Refused as refused:
                if not await self._prepare_retry(refused):
                    raise
        raise Unreachable(method)

    async def leader_connection(self) -> tuple[str, str]:
        """Return the leader's address and the reference of this session, logging in if needed."""
        await self.call("host.get_all")
        return self._address, self._ref

    def prefer_master(self, address: str) -> None:
        """Use the master at `address` until it redirects the session or the connection drops."""
        self._address = address

    async def _log_in(self) -> bool:
        """Try to log in once, and return whether the session is now valid.

        A random master is used if none is selected.

        Raises:
            Refused: the login failed with an error that is not about the leadership or the session.
        """
        self._address = self._address or self._rng.choice(self._world.addresses)
        try:
            self._ref = await self._call_once(
                "session.login_with_password", [*self._login, "2.21", "simulation"]
            )
            if self._login[0] == "root":
                self.uuid = await self._call_once("session.get_uuid", [self._ref, self._ref])
        except ConnectionDropped:
            self._disconnect()
        except Refused as refused:
            if not await self._prepare_retry(refused):
                raise
        return bool(self._ref)

    async def _prepare_retry(self, refused: Refused) -> bool:
        """Prepare to repeat a call that failed, and return whether it should be repeated.

        This follows a redirect to the leader, waits for a master that is starting, or discards an
        invalid session. The result is False for any other error.
        """
        match refused.code:
            case "HOST_IS_SLAVE":
                self._disconnect()
                self._address = str(refused).split()[1]
                await asyncio.sleep(self._rng.uniform(0.05, 0.3))
            case "HOST_STILL_BOOTING":
                self._disconnect()
                await asyncio.sleep(RETRY_DELAY_S)
            case "SESSION_INVALID":
                self._ref = ""
            case _:
                return False
        return True

    def _disconnect(self) -> None:
        self._address, self._ref = "", ""

    async def _call_once(self, method: str, parameters: list[Any], key: str = "") -> Any:
        call = Call(method=method, parameters=parameters, key=key)
        try:
            response = await self._world.send_call(self._address, call)
        except ConnectionDropped:
            await asyncio.sleep(self._rng.uniform(0.1, RETRY_DELAY_S))
            raise
        if isinstance(response, Failure):
            raise Refused(response.description)
        return response.value


class Client:
    """A client that performs random operations on VMs, and creates up to `vms_max` VMs."""

    def __init__(self, world: World, checks: LogChecks, name: str, *, vms_max: int) -> None:
        self.name = name
        self._vms_max = vms_max
        self._builtin_vms: list[str] = []
        self.refusals: list[str] = []
        self.is_done = False
        self.priority = ""  # The ha_restart_priority of the VMs that it creates.
        self.new_vm: dict[str, Any] = NEW_VM
        # Alternative fields, one set of which each VM of its random actions gets.
        self.variants: tuple[dict[str, Any], ...] = ()
        self.excluded: Container[str] = ()  # The objects that it must not use.
        self.likely_operations: Mapping[str, tuple[str, ...]] = LIKELY_OPERATIONS
        self.pause_s = 0.4  # The mean time between two operations.
        self.task_polls_max = TASK_POLLS_MAX
        self._world = world
        self._checks = checks
        self._rng = random.Random(f"{name}/{world.random.random()}")
        self.session = Session(world, self._rng)

    async def run(self, *, until: float) -> None:
        """Perform random operations until the event loop's time reaches `until`.

        Refusals and dropped connections are added to `refusals`. An INTERNAL_ERROR or an
        unreachable leader is reported as a violation. `is_done` is set at the end.
        """
        while self._world.loop.time() < until:
            left_s = until - self._world.loop.time()
            await asyncio.sleep(min(self._rng.expovariate(1.0 / self.pause_s), left_s))
            try:
                await self._perform_random_action()
            except Refused as refused:
                self.record_failure(refused.code)
                if refused.code == "INTERNAL_ERROR":
                    self._checks.fail("internal error", f"{self.name} got {refused}")
            except ConnectionDropped:
                self.record_failure("connection dropped")
            except Unreachable as error:
                self._checks.fail("liveness", f"{self.name} got no response to {error}")
        self.is_done = True

    def record_failure(self, reason: str) -> None:
        """Add the reason for a failed operation to `refusals` and to the trace."""
        self.refusals.append(reason)
        self._checks.log(f"{self.name}: {reason}")

    async def _vms(self) -> list[str]:
        """Return all VMs except default templates, control domains and excluded VMs."""
        if not self._builtin_vms:
            where = 'field "is_default_template" = "true" or field "is_control_domain" = "true"'
            self._builtin_vms = list(await self.session.call("VM.get_all_records_where", where))
        vms = await self.session.call("VM.get_all")
        return [vm for vm in vms if vm not in self._builtin_vms and vm not in self.excluded]

    async def _perform_random_action(self) -> None:
        vms = await self._vms()
        if not vms or (len(vms) < self._vms_max and self._rng.random() < 0.4):
            await self.create(**(self._rng.choice(self.variants) if self.variants else {}))
            return
        vm = self._rng.choice(vms)
        state = await self.session.call("VM.get_power_state", vm)
        names = (
            self.likely_operations.get(state, ALL_OPERATIONS)
            if self._rng.random() < 0.85
            else ALL_OPERATIONS
        )
        name = self._rng.choice(names)
        if name == "destroy" and self._rng.random() < 0.7:
            return
        if name == "destroy":
            await self._call_and_verify("VM.destroy", vm)
            return
        if name == "power_state_reset":
            await self._reset_and_start(vm)
            return
        values = await self._arguments(name)
        try:
            if self._rng.random() < 0.3:
                await self._operate_async(f"VM.{name}", vm, values)
            else:
                await self.operate(f"VM.{name}", vm, *values)
        except Refused as refused:
            if refused.code != "HOST_OFFLINE":
                raise
            await self._reset_and_start(vm)

    async def _reset_and_start(self, vm: str) -> None:
        """Reset the VM's power state and start it, as an operator does after a host failure.

        The pool refuses the reset if the host may still be running the guest.
        """
        self._checks.log(f"{self.name}: resets and starts {vm}")
        await self.session.call("VM.power_state_reset", vm)
        await self.operate("VM.start", vm, False, False)

    async def _arguments(self, name: str) -> list[Any]:
        """Return random values for the arguments that follow the VM in the API method `VM.<name>`."""
        match name:
            case "start":
                return [self._rng.random() < 0.15, False]
            case "start_on" | "pool_migrate":
                hosts = await self.session.call("host.get_all")
                host = self._rng.choice(hosts)
                return [host, False, False] if name == "start_on" else [host, {"live": "true"}]
            case _:
                return []

    async def create(self, **changes: Any) -> str:
        """Create a VM, check that it is in the event log, and return its reference.

        `changes` override fields of `new_vm`. However, `actions_after_crash` and
        `actions_after_shutdown` are always random, and a non-empty `priority` sets the restart
        priority.
        """
        record = {**self.new_vm, "name_label": f"vm of {self.name}", **changes}
        if self.priority:
            record["ha_restart_priority"] = self.priority
        record["actions_after_crash"] = self._rng.choice(
            ("restart", "destroy", "preserve", "coredump_and_restart")
        )
        record["actions_after_shutdown"] = self._rng.choice(("destroy", "destroy", "restart"))
        since = self._checks.clock()
        vm: str = await self.session.call("VM.create", record)
        self._acknowledge("VM.create", vm, since)
        return vm

    async def _call_and_verify(self, method: str, vm: str) -> None:
        """Call a method that has no task, and check that its success is in the event log."""
        since = self._checks.clock()
        await self.session.call(method, vm)
        self._acknowledge(method, vm, since)

    async def operate(self, method: str, vm: str, *values: Any) -> None:
        """Run a synchronous operation on a VM, and check that its success is in the event log."""
        since = self._checks.clock()
        self._checks.log(f"{self.name}: {method} {vm}")
        await self.session.call(method, vm, *values)
        host = str(values[0]) if method == "VM.pool_migrate" else ""
        self._acknowledge(method, vm, since, host=host)

    def _acknowledge(self, method: str, vm: str, since: float, host: str = "") -> None:
        session = self.session.uuid
        self._checks.acknowledge(
            Acknowledgement(method=method, vm=vm, session=session, since=since, host=host)
        )

    async def _operate_async(self, method: str, vm: str, values: list[Any]) -> None:
        """Start an operation as a task, poll it until it finishes, and sometimes cancel it.

        A success is checked against the event log, and a failed task is ignored. A task that is
        unfinished after `task_polls_max` polls is a violation.
        """
        since = self._checks.clock()
        self._checks.log(f"{self.name}: Async.{method} {vm}")
        task: str = await self.session.call(f"Async.{method}", vm, *values)
        cancel_at_poll = self._rng.choice((1_000, 1_000, 3))
        for poll in range(self.task_polls_max):
            await asyncio.sleep(self._rng.uniform(0.2, 1.0))
            status = await self._status(task)
            if status == "success":
                self._checks.acknowledge(
                    Acknowledgement(
                        method=method, vm=vm, session=self.session.uuid, since=since, task=task
                    )
                )
            if status not in {"pending", "cancelling", "unknown"}:
                return
            if poll == cancel_at_poll and "cancel" in await self.session.call(
                "task.get_allowed_operations", task
            ):
                await self.session.call("task.cancel", task)
        self._checks.fail(
            "5 Every operation ends exactly once (timeout)",
            f"{self.name} is still waiting for {method}, task {task}",
        )

    async def _status(self, task: str) -> str:
        try:
            status: str = await self.session.call("task.get_status", task)
        except ConnectionDropped:
            return "unknown"
        return status


EMPTY_RECORD: Final = msgpack.encode({})


class Watcher:
    """A client that follows `event.from` across leader changes, to check I10."""

    def __init__(
        self,
        world: World,
        checks: LogChecks,
        first_records: dict[str, dict[str, Any]] | None = None,
    ) -> None:
        # To save memory, records are encoded and hold only the fields that differ from the first
        # record of their class.
        self.records: dict[str, bytes] = {}
        self._first_records = {} if first_records is None else first_records
        self.token = ""
        self._may_lose_events = self._is_outdated = False
        self._world = world
        self._checks = checks
        self._session = Session(world, random.Random(f"watcher/{world.random.random()}"))

    def expect_lost_events(self) -> None:
        """Accept one EVENTS_LOST, because the pool has been restored from a backup."""
        self._may_lose_events = True

    def start_again(self) -> None:
        """Discard all records, because the masters start from older images.

        The pool sends EVENTS_LOST only once it has noticed that.
        """
        self._is_outdated = self._may_lose_events = True

    async def watch(self) -> None:
        """Apply events until the task is cancelled, or `event.from` fails, which is a violation."""
        while True:
            try:
                await self.poll(timeout_s=5.0)
            except ConnectionDropped:
                continue
            except Refused as refused:
                self._checks.fail("10 Event streams are complete", f"event.from failed: {refused}")
                return
            except Unreachable:
                self._checks.fail("liveness", "event.from: no leader found")
                return

    async def poll(self, *, timeout_s: float) -> None:
        """Fetch and apply one batch of events, waiting up to `timeout_s` for it.

        Adding a known object, or changing or deleting an unknown one, is a violation of I10.
        """
        batch: Any = None
        try:
            batch = await self._session.call("event.from", ["*"], self.token, timeout_s)
        except Refused as refused:
            if refused.code != "EVENTS_LOST" or not self._may_lose_events:
                raise
            self._is_outdated, self._may_lose_events = True, False
        if self._is_outdated:
            self.records, self.token, self._is_outdated = {}, "", False
            batch = await self._session.call("event.from", ["*"], self.token, timeout_s)
        events = batch["events"]
        events.reverse()
        while events:  # Each event is freed once it is applied.
            self._apply(events.pop())
        self.token = batch["token"]

    def _apply(self, event: dict[str, Any]) -> None:
        ref, operation = event["ref"], event["operation"]
        if operation == "del":
            if self.records.pop(ref, None) is None:
                self._checks.fail(
                    "10 Event streams are complete",
                    f"{event['class']} {ref} is deleted, but was never added",
                )
            return
        if (operation == "add") == (ref in self.records):
            self._checks.fail(
                "10 Event streams are complete", f"{operation} of {event['class']} {ref}"
            )
        first_records = self._first_records.setdefault(event["class"], event["snapshot"])
        differences = {
            name: x
            for name, x in event["snapshot"].items()
            if first_records.get(name, first_records) != x
        }
        self.records[ref] = msgpack.encode(differences)

    async def check(self) -> None:
        """Compare the records built from the event stream with a complete read (I10)."""
        complete = Watcher(self._world, self._checks, self._first_records)
        while complete.token != self.token or not self.token:
            complete = Watcher(self._world, self._checks, self._first_records)
            await complete.poll(timeout_s=0.0)
            await self.poll(timeout_s=0.0)
        for ref in sorted(self.records.keys() | complete.records.keys()):
            one, other = (
                records.get(ref, EMPTY_RECORD) for records in (self.records, complete.records)
            )
            if one != other:
                self._checks.fail(
                    "10 Event streams are complete (final state)",
                    _describe_difference(ref, one, other),
                )


def _describe_difference(ref: str, one: bytes, other: bytes) -> str:
    streamed, complete = msgpack.decode(one), msgpack.decode(other)
    fields = [key for key in {**streamed, **complete} if streamed.get(key) != complete.get(key)]
    values = [[record.get(field) for field in fields] for record in (streamed, complete)]
    return f"{ref} differs in {fields}: {values[0]} and {values[1]}"
