"""Leadership transfer: the API methods that change the leader or list the masters.

Problem: a planned change of the leader must not leave the pool without one, or abort the disk
transfers that pass through the leader.

Mechanism: the leader steps down only if a live master with the same log format can take over.
Unless the caller chooses to abort them, it first waits a limited time for disk transfers to finish,
and rejects the call if they do not. The call returns when another master has become the leader, and
fails if none does so in time.

Safety: the leader only releases the leader key. The successor acquires it through the normal
election (leadership.py).
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from pool_master.core.api.pool import DesignateNewMaster, StepDownMaster
from pool_master.core.rules.lookup import host_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import host_part_of
from pool_master.shell.election.leadership import ANY_OTHER_MASTER, LeaderKey
from pool_master.shell.election.registry import MasterEntry, MasterRegistry
from shared.messaging.bus import Bus, BusUnavailable
from shared.messaging.stores import fetch_store_completeness
from shared.messaging.topics import Topics
from shared.xenapi.errors import HaAbortNewMaster, HaIsEnabled
from shared.xenapi.refs import HostRef

LEADER: Final = "leader"
SUCCESSOR_TIMEOUT_S: Final = 15.0
POLL_INTERVAL_S: Final = 0.05
STORE_STATUS_TIMEOUT_S: Final = 3.0
# Xen Orchestra abandons a call after five minutes. The CLI waits longer, and shows the transfers
# that it is waiting for.
TRANSFER_DRAIN_TIMEOUT_S: Final = 240.0


def _describe_problem(state: str, log_store_state: str) -> str:
    """Return a description of a master's problems, or "" if it has none.

    `state` and `log_store_state` are the values of those keys in `pool.get_masters`. No problem is
    reported unless the master is known to store the event log, because it may have been removed
    long ago.
    """
    problems = ["it does not respond"] if state == "unreachable" else []
    problems += ["its log store is incomplete"] if log_store_state == "behind" else []
    return ", and ".join(problems) if log_store_state in {"complete", "behind"} else ""


class LeadershipTransfer:
    """Handles the API methods for leadership transfer and for listing the masters.

    Args:
        master_registry: the registry of all masters.
        leader: returns the leader key as last seen.
        step_down: makes this master give up the leadership; its argument is the transfer target.
        bus: the message bus, for queries to the nats-servers and their machines.
        topics: the pool's topics.
        grace_s: returns the grace period that hosts currently get with a lease.
        transfers: returns descriptions of the disk transfers that pass through this master.
    """

    def __init__(
        self,
        master_registry: MasterRegistry,
        leader: Callable[[], LeaderKey | None],
        step_down: Callable[[str], None],
        *,
        bus: Bus,
        topics: Topics,
        grace_s: Callable[[], float],
        transfers: Callable[[], list[str]],
    ) -> None:
        self._master_registry = master_registry
        self._leader = leader
        self._step_down = step_down
        self._bus = bus
        self._topics = topics
        self._grace_s = grace_s
        self._transfers = transfers

    async def handle_call(self, method: str, request: Any, pool: Pool) -> Any:
        """Execute the API method `method` with its parsed `request`, and return the result.

        `pool.emergency_transition_to_master` and `pool.recover_slaves` exist only for compatibility
        with XenAPI, and have no effect.

        Raises:
            HaIsEnabled: XenAPI forbids the method while high availability is enabled.
            HaAbortNewMaster: the leadership cannot be transferred.
        """
        match request:
            case DesignateNewMaster(host=host):
                if pool.record.ha_enabled:
                    raise HaIsEnabled()
                return await self._designate(host, pool)
            case StepDownMaster(master=name, interrupt_transfers=aborts_transfers):
                return await self._transfer_to(name, aborts_transfers=aborts_transfers)
            case _:
                pass
        if method == "pool.get_masters":
            return await self.masters()
        if method == "pool.emergency_transition_to_master" and pool.record.ha_enabled:
            raise HaIsEnabled()
        return [] if method == "pool.recover_slaves" else None

    def addresses(self) -> list[str]:
        """Return the addresses of all registered masters."""
        return self._master_registry.addresses()

    async def masters(self) -> dict[str, dict[str, str]]:
        """Return the result of `pool.get_masters`: the status of each master, by name.

        `state` is "leader", "standby" or "unreachable". `log_store_state` describes the master's
        log store: "complete", "behind", "none" or "unknown". `error` describes its problems.
        `extra_s` (the grace period) and `transfers` are set only for the leader.
        """
        me, live_names = self._master_registry.me, self._master_registry.live_names()
        store_states = await self._fetch_store_states()
        entries = {**self._master_registry.entries, me.name: me}
        if store_states and me.name in store_states:
            # The nats-servers are named after their masters. Include masters that have left the
            # registry and have not started again.
            entries = {
                name: MasterEntry(name=name, address="", reads=0) for name in store_states
            } | entries

        def status(entry: MasterEntry) -> dict[str, str]:
            is_me, is_live = entry.name == me.name, entry.name in live_names
            state = LEADER if is_me else "standby" if is_live else "unreachable"
            log_store_state = (
                "unknown" if store_states is None else store_states.get(entry.name, "none")
            )
            return {
                "address": entry.address,
                "state": state,
                "version": entry.version,
                "system": entry.system,
                "log_format": str(entry.reads or ""),
                "log_store_state": log_store_state,
                "extra_s": f"{self._grace_s():g}" if is_me else "",
                "error": _describe_problem(state, log_store_state),
                "transfers": ", ".join(self._transfers()) if is_me else "",
            }

        return {name: status(entry) for name, entry in entries.items()}

    async def _fetch_store_states(self) -> dict[str, str] | None:
        """Return "complete" or "behind" for each nats-server with stream replicas, by name.

        A damaged log store counts as "behind". The result is None if NATS does not respond, and
        empty for a single server, which has no replicas.
        """
        try:
            complete = await fetch_store_completeness(
                self._bus, self._topics, timeout_s=STORE_STATUS_TIMEOUT_S
            )
        except BusUnavailable:
            return None
        return {name: "complete" if x else "behind" for name, x in complete.items()}

    async def _designate(self, ref: HostRef, pool: Pool) -> None:
        """Transfer the leadership to the master on the machine of host `ref`.

        Does nothing if this master runs on that machine.

        Raises:
            HaAbortNewMaster: no live standby master has the host's address, or the transfer fails.
        """
        machine = host_of(pool, ref).address
        if machine and host_part_of(self._master_registry.me.address) == machine:
            return
        for entry in self._master_registry.live_masters():
            if host_part_of(entry.address) == machine:
                await self._transfer_to(entry.name)
                return
        raise HaAbortNewMaster(
            f"no standby master runs at the host's address ({machine or 'unknown'})"
        )

    async def _transfer_to(self, name: str, *, aborts_transfers: bool = False) -> None:
        """Step down in favor of master `name` ("" for any other), and wait for a new leader.

        With `aborts_transfers`, disk transfers are aborted instead of awaited. Does nothing if
        `name` is this master.

        Raises:
            HaAbortNewMaster: there is no eligible successor, the disk transfers do not end in time,
                or no other master takes over in time.
        """
        me = self._master_registry.me
        if name == me.name:
            return
        self._check_successor(name)
        if not aborts_transfers:
            await self._drain_transfers()
            self._check_successor(name)
        self._step_down(name or ANY_OTHER_MASTER)
        deadline = asyncio.get_running_loop().time() + SUCCESSOR_TIMEOUT_S
        while asyncio.get_running_loop().time() < deadline:
            await asyncio.sleep(POLL_INTERVAL_S)
            leader = self._leader()
            if leader is not None and not leader.released and leader.master != me.name:
                return
        raise HaAbortNewMaster("no other master took over in time")

    async def _drain_transfers(self) -> None:
        """Wait for this master's disk transfers to end; raise HaAbortNewMaster on timeout."""
        with suppress(TimeoutError):
            async with asyncio.timeout(TRANSFER_DRAIN_TIMEOUT_S):
                while self._transfers():  # noqa: ASYNC110 - rare, and has many sources
                    await asyncio.sleep(POLL_INTERVAL_S)
        if transfers := self._transfers():
            raise HaAbortNewMaster(f"stepping down would abort {', '.join(transfers)}")

    def _check_successor(self, name: str) -> None:
        """Check that master `name` can take over, or that some other master can if `name` is "".

        Raises:
            HaAbortNewMaster: the master is not live, or has another log format.
        """
        # An older version cannot read the log, and a newer version may not lead while an older one
        # is running.
        log_format, live = self._master_registry.me.reads, self._master_registry.live_masters()
        eligible = [entry.name for entry in live if entry.reads == log_format]
        if name and name not in eligible:
            raise HaAbortNewMaster(
                f"{name} is not a live standby master of this version; eligible masters: "
                f"{', '.join(eligible) or 'none'}"
            )
        if not eligible:
            raise HaAbortNewMaster("no other master of this version is live")
