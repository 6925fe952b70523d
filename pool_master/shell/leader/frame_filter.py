"""Collects the addresses of all hosts, and distributes the frame filter policy.

See docs/design/access-control.md#the-frame-filter.
"""

import asyncio
import hashlib
from functools import partial
from typing import Final
from urllib.parse import urlsplit

from msgspec.structs import replace

from pool_master.core.log.events import Actor, ActorKind
from pool_master.core.networks.drift import pool_bridges
from pool_master.core.networks.frame_filter import decide_exemptions, filter_policy, truncate_report
from pool_master.core.state.host import Host
from pool_master.shell.election.registry import MasterRegistry
from pool_master.shell.hosts.queries import HostQueries
from pool_master.shell.leader.drift import DriftRecorder
from pool_master.shell.log.writer import Proposal, Writer
from shared.process.periodic_jobs import periodic
from shared.protocol.codec import encode
from shared.protocol.requests.frame_filter import (
    FRAME_FILTER,
    FilterPolicy,
    FilterReport,
    SyncFrameFilter,
)
from shared.xenapi.errors import CannotContactHost, XenApiError

POLL_INTERVAL_S: Final = 2.0
RESPONSE_TIMEOUT_S: Final = 2.0


class FrameFilterSync:
    """Synchronizes the frame filter policy with all hosts during one leader's term."""

    def __init__(self, writer: Writer, hosts: HostQueries, masters: MasterRegistry) -> None:
        self._writer, self._hosts, self._masters = writer, hosts, masters
        self._reports: dict[str, FilterReport] = {}
        self._drift = DriftRecorder(writer)

    @periodic("frame filter", every_s=POLL_INTERVAL_S, expected=(XenApiError,))
    async def poll(self) -> None:
        """Poll each reachable host that supports the frame filter, and update its policy.

        A host gets the policy only if its previous report showed a different one.
        """
        pool = self._writer.pool
        hosts = [
            host
            for host in pool.hosts.values()
            if FRAME_FILTER in host.capabilities and pool.is_reachable(host.ref)
        ]
        if not hosts:
            return
        running = {self._masters.me.name, *self._masters.live_names()}
        masters = {
            urlsplit(x.address if "//" in x.address else f"//{x.address}").hostname or "": x.name
            in running
            for x in (self._masters.me, *self._masters.entries.values())
        }
        policy = filter_policy(pool, self._reports, masters)
        digest = hashlib.sha256(encode(policy)).hexdigest()
        await asyncio.gather(*(self._poll_host(host, policy, digest) for host in hosts))

    async def _poll_host(self, host: Host, policy: FilterPolicy, digest: str) -> None:
        """Fetch and store a host's filter report, and record its exemptions and its drift.

        The request includes `policy` if the host's previous report had a digest other than
        `digest`. A host that does not respond is skipped.
        """
        last = self._reports.get(host.uuid)
        # A new leader first collects reports, so that its first policy does not lack addresses.
        is_due = last is not None and last.digest != digest
        request = SyncFrameFilter(
            digest=digest,
            policy=policy if is_due else None,
            acknowledged=tuple(last.serving_vms) if last else (),
            pool_bridges=pool_bridges(self._writer.pool, host.ref),
            recorded_lapses=tuple(last.lapses) if last else (),
        )
        try:
            report = await self._hosts.query(host, request, FilterReport, RESPONSE_TIMEOUT_S)
        except CannotContactHost:
            return
        report = truncate_report(report)
        decide = partial(decide_exemptions, host=host.ref, serving_vms=report.serving_vms)
        if report.serving_vms and decide(self._writer.pool):
            command_id = f"frame filter/{host.ref}/{self._writer.tail.position}"
            actor = Actor(ActorKind.HOST, host.uuid)
            await self._writer.submit(Proposal(decide, actor, command_id, "FilterReport"))
        if not await self._drift.record(host, report):
            report = replace(report, lapses={})
        # Store the report last, because the next poll acknowledges it.
        self._reports[host.uuid] = report
