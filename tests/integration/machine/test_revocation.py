"""After a recovery, the old masters learn of their revocation, and no host follows them.

The masters n1 and n2 are lost, n3 survives, and n4 is a host. Each has its own loopback address.
"""

import asyncio
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass, field
from functools import partial
from itertools import permutations
from pathlib import Path
from typing import Final

import pytest

from pool_master.shell.server.protocol import HttpLimits
from pool_master.shell.server.server import TcpListener, serve_http
from tests.support.service_keys import signed_keys
from vmpool.machine import service
from vmpool.machine.config.certificate_authority import Authority
from vmpool.machine.config.machine_files import (
    CERTIFICATE,
    KEY,
    Identity,
    machine_files,
    write_private,
)
from vmpool.machine.config.plan import Machine, Plan, Revoked, admit, new_plan, public_view
from vmpool.machine.config.service_keys import issue_keys, new_keys
from vmpool.machine.joining import api_redirect, client, revocation
from vmpool.machine.joining.plan_store import PlanStore
from vmpool.machine.joining.restored_pool import without_masters
from vmpool.machine.joining.revocation import (
    NOTICE_PERIOD_S,
    RevocationExchange,
    query_revocation,
    receive_revocations,
    revocation_notices,
)
from vmpool.machine.joining.server import make_app
from vmpool.machine.log_store import recovery_checks
from vmpool.machine.log_store.recovery_checks import why_not_alone
from vmpool.machine.system.services import SystemdServices

MASTERS: Final = ("n1", "n2", "n3")


@dataclass
class Site:
    """The machines' files below `root`. `plan` is that from before the recovery."""

    root: Path
    plan: Plan
    monkeypatch: pytest.MonkeyPatch
    left: list[str] = field(default_factory=list)

    async def leave(self, name: str) -> None:
        self.left.append(name)

    def machine(self, name: str) -> Machine:
        (found,) = (each for each in self.plan.machines if each.name == name)
        return found

    def store(self, name: str) -> PlanStore:
        return PlanStore(self.root / name)

    def member(self, name: str) -> service.Member:
        self.monkeypatch.setattr(service, "ROOT", self.root / name)
        return service.Member(self.store(name), Identity.load(self.root / name), SystemdServices())

    def recover(self) -> Plan:
        return self.store("n3").change(lambda plan: without_masters(plan, self.machine("n3")))

    @asynccontextmanager
    async def running(self, *names: str) -> AsyncIterator[None]:
        """Serve these machines, all on one port."""
        async with AsyncExitStack() as stack:
            port = 0
            for name in names:
                store, machine = self.store(name), self.machine(name)
                app = api_redirect.make_redirect_app(store, machine.uuid)
                app = (
                    make_app(store, self.root, partial(self.leave, name))
                    if name in MASTERS
                    else app
                )
                tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
                tls.load_cert_chain(self.root / name / CERTIFICATE, self.root / name / KEY)
                listener = TcpListener(host=machine.address, port=port, tls=tls)
                server = await stack.enter_async_context(serve_http(app, [listener], HttpLimits()))
                port = server.port
            for module in (client, revocation, recovery_checks):
                self.monkeypatch.setattr(module, "PORT", port)
            for module in (api_redirect, revocation, recovery_checks):
                self.monkeypatch.setattr(module, "API_PORT", port)
            yield


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    plan, identities = new_plan("lab", 3), [Identity.new() for _ in range(4)]
    for number, own in enumerate(identities, 1):
        machine = Machine(
            name=f"n{number}",
            address=f"127.0.0.{number}",
            host_key=own.host.public,
            master_key=own.master.public,
        )
        plan, _ = issue_keys(admit(plan, machine), machine, new_keys(own.tls))
    for machine, own in zip(plan.machines, identities, strict=True):
        files = machine_files(plan, machine, own, signed_keys(plan, machine, own))
        for path, content in files.items():
            write_private(tmp_path / machine.name / path, content)
    return Site(tmp_path, plan, monkeypatch)


@pytest.mark.parametrize("reached", ["n3", "n4"])
async def test_an_old_master_learns_its_revocation_from_any_machine_and_remembers_it(
    site: Site, reached: str
) -> None:
    async with site.running("n2", reached):
        assert not await asyncio.to_thread(query_revocation, site.store("n1"))
        site.store("n4").merge_from_master(public_view(site.recover(), site.machine("n4")))
        assert await asyncio.to_thread(query_revocation, site.store("n1"))
        assert not await asyncio.to_thread(query_revocation, site.store("n3"))
    assert query_revocation(site.store("n1"))
    with pytest.raises(Revoked):
        site.member("n1").synchronize()


async def test_a_new_master_tells_an_old_one_that_does_not_know_it(site: Site) -> None:
    site.recover()
    async with site.running("n1"):
        await RevocationExchange(
            site.store("n3"), lambda: False, partial(site.leave, "n3")
        ).notify()
    assert site.left == ["n1"]
    with pytest.raises(Revoked):
        site.member("n1").synchronize()


async def test_a_running_master_leaves_when_it_reaches_a_host_again(site: Site) -> None:
    site.store("n4").merge_from_master(public_view(site.recover(), site.machine("n4")))
    exchange = RevocationExchange(site.store("n1"), lambda: True, partial(site.leave, "n1"))
    for running, left in (("n2", []), ("n4", ["n1"])):
        async with site.running(running):
            await exchange.query()
        assert site.left == left


def test_notices_end_when_the_address_may_have_another_owner(site: Site) -> None:
    plan, now_s = site.recover(), time.time()
    assert [x.address for x in revocation_notices(plan, now_s)] == ["127.0.0.1", "127.0.0.2"]
    reinstalled = admit(plan, Machine(name="n1", address="127.0.0.1"))
    assert [x.address for x in revocation_notices(reinstalled, now_s)] == ["127.0.0.2"]
    assert revocation_notices(plan, now_s + NOTICE_PERIOD_S + 1) == []


def test_only_the_pools_crl_with_its_own_certificate_revokes_a_machine(site: Site) -> None:
    of_another_pool = Authority.create("lab").sign_crl(site.machine("n1").serials)
    of_another_machine = site.plan.authority.sign_crl(site.machine("n2").serials)
    for crl in (of_another_pool, of_another_machine, site.plan.libvirt_revocations, "<html>", ""):
        assert not receive_revocations(site.store("n1"), crl.encode())
    assert site.store("n1").revocation_proof() == b""


async def test_a_host_that_reaches_the_old_masters_too_follows_the_survivor(site: Site) -> None:
    site.recover()
    host, member = site.machine("n4"), site.member("n4")
    async with site.running(*MASTERS):
        with closing(member._connections):
            for order in permutations(site.plan.master_machines):
                old = site.store("n4").merge_from_master(public_view(site.plan, host))
                site.monkeypatch.setattr("random.sample", lambda *_, x=order: x)
                plan = await asyncio.to_thread(member._poll_masters, old, host)
                assert [each.name for each in plan.master_machines] == ["n3"]


@pytest.mark.parametrize(("running", "interval_s"), [(("n3",), 5.0), (("n2", "n3"), 60.0)])
async def test_a_host_expects_a_recovery_while_most_masters_are_silent(
    site: Site, running: tuple[str, ...], interval_s: float
) -> None:
    member, plan = site.member("n4"), site.store("n4").read()
    async with site.running(*running):
        with closing(member._connections):
            await asyncio.to_thread(member._poll_masters, plan, site.machine("n4"))
    assert member.poll_interval_s(plan) == interval_s


async def test_a_recovery_is_refused_while_another_master_or_its_leader_responds(
    site: Site,
) -> None:
    async def refusal(*running: str) -> str:
        async with site.running("n3", *running):
            return await asyncio.to_thread(why_not_alone, site.plan, site.machine("n3"))

    site.monkeypatch.setattr(api_redirect, "find_leader", lambda *_: "")
    assert await refusal("n4") == ""
    assert "another master is running (n2)" in await refusal("n2", "n4")
    site.monkeypatch.setattr(api_redirect, "find_leader", lambda *_: "127.0.0.1")
    assert "n4 still reaches a leader" in await refusal("n4")
