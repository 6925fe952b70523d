"""A pool machine polls a master every few seconds, over real TLS."""

import asyncio
import hashlib
import ssl
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from pool_master.shell.http import join_tokens
from pool_master.shell.http.join_tokens import JoinTokens
from pool_master.shell.server.protocol import HttpLimits
from pool_master.shell.server.server import TcpListener, serve_http
from shared.network.http_proxy import HttpProxy
from shared.untrusted.package_signature import assert_signed
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.product import PRODUCT
from tests.integration.machine.masters import LOOPBACK, a_master
from tests.support.small_package import new_key, small_package
from vmpool.client.errors import Unreachable
from vmpool.machine.config.machine_files import (
    MASTER_SEED,
    Identity,
)
from vmpool.machine.config.plan import (
    DeployError,
    Installation,
    Machine,
    admit,
    revoke,
    with_installation,
)
from vmpool.machine.jobs import installation
from vmpool.machine.jobs.installation import install
from vmpool.machine.joining import client, membership
from vmpool.machine.joining import server as joining_server
from vmpool.machine.joining.client import ConnectionCache, fetch_plan, is_removed
from vmpool.machine.joining.messages import JoinToken
from vmpool.machine.joining.plan_store import PlanStore
from vmpool.machine.joining.server import make_app

PROXY = HttpProxy(url="http://proxy:3128", user="pool", password="hush")


async def test_a_connection_is_used_again_until_the_master_closes_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    identity, master, plan, tls = a_master(tmp_path)
    connections = ConnectionCache()
    asked = partial(fetch_plan, connections, master.address, plan, master, identity)
    kept = connections.get(LOOPBACK, plan.authority.certificate)

    listener = TcpListener(host=LOOPBACK, tls=tls)
    async with serve_http(
        make_app(PlanStore(tmp_path), tmp_path), [listener], HttpLimits()
    ) as server:
        monkeypatch.setattr(client, "PORT", server.port)
        kept.port = server.port
        await asyncio.to_thread(asked)
        first = kept.sock
        await asyncio.to_thread(asked)
        assert first is not None
        assert kept.sock is first

        for each in [*server.connections.connections]:
            each.shutdown()
        answer = await asyncio.to_thread(asked)
        assert answer.uuid == master.uuid
        assert kept.sock not in {None, first}
        kept.close()


async def test_a_machine_that_was_off_when_it_was_removed_learns_it_from_a_master(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, _, _, tls = a_master(tmp_path)
    identity, store = Identity.new(), PlanStore(tmp_path)
    second = Machine(name="n2", address="10.0.0.2", host_key=identity.host.public)
    known = store.change(lambda plan: admit(plan, second))
    listener = TcpListener(host=LOOPBACK, tls=tls)
    async with serve_http(make_app(store, tmp_path), [listener], HttpLimits()) as server:
        monkeypatch.setattr(client, "PORT", server.port)
        assert not await asyncio.to_thread(is_removed, known, identity)
        store.change(lambda plan: revoke(plan, second))
        assert await asyncio.to_thread(is_removed, known, identity)
    assert not await asyncio.to_thread(is_removed, known, identity), "nobody says so"


async def test_a_machine_installs_only_what_is_signed_and_has_the_digest_that_it_was_told(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, master, plan, tls = a_master(tmp_path)
    packages, installed = tmp_path / "packages", tmp_path / "installed"
    packages.mkdir()
    with new_key() as key:
        (tmp_path / "vmpool.gpg").write_bytes(key.export_public_key())
        signed = small_package(tmp_path, "99.0", key=key).read_bytes()
    unsigned = small_package(tmp_path, "99.1").read_bytes()

    def wanted(package: bytes) -> Installation:
        digest = hashlib.sha256(package).hexdigest()
        (packages / digest).write_bytes(package)
        told = f"{PRODUCT['system']}={digest}"
        return Installation(machines=(master.uuid,), version="99.0", packages=told)

    monkeypatch.setattr(installation, "PROXY_FILE", tmp_path / "cache/proxy")
    monkeypatch.setattr(installation, "CACHE", tmp_path / "cache")
    script = f'grep -q https_proxy=http://pool:hush@ {tmp_path}/cache/proxy && cp "$0" {installed}'
    monkeypatch.setattr(installation, "SYSTEMD_RUN", ("sh", "-c", 'shift; exec "$@"', "sh"))
    monkeypatch.setattr(installation, "INSTALL_COMMAND", ("sh", "-c", script))
    monkeypatch.setattr(
        installation, "assert_signed", partial(assert_signed, keys_directory=tmp_path)
    )

    listener = TcpListener(host=LOOPBACK, tls=tls)
    app = make_app(PlanStore(tmp_path), packages)
    async with serve_http(app, [listener], HttpLimits()) as server:
        monkeypatch.setattr(client, "PORT", server.port)
        assert await install(plan, wanted(signed), proxy=PROXY) == ""
        assert installed.read_bytes() == signed
        installed.unlink()
        assert "not a complete, signed package" in await install(plan, wanted(unsigned))
        other = wanted(signed)
        (packages / other.packages.split("=")[1]).write_bytes(b"other")
        assert "no master has the package" in await install(plan, other)
    assert not installed.exists()
    assert [*(tmp_path / "cache").iterdir()] == []


async def test_masters_alone_get_a_token_for_one_more_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    identity, _, plan, tls = a_master(tmp_path)
    monkeypatch.setattr(membership, "ROOT", tmp_path)
    authority = ssl.create_default_context(cadata=plan.authority.certificate)
    (tmp_path / "of-a-host").write_text(identity.host.seed)
    masters = JoinTokens(seed_file=str(tmp_path / MASTER_SEED), tls_context=authority)
    hosts = JoinTokens(seed_file=str(tmp_path / "of-a-host"), tls_context=authority)
    store, listener = PlanStore(tmp_path), TcpListener(host=LOOPBACK, tls=tls)
    async with serve_http(make_app(store, tmp_path), [listener], HttpLimits()) as server:
        monkeypatch.setattr(join_tokens, "PORT", server.port)
        token = JoinToken.parse(await masters.create([f"{LOOPBACK}:443"]))
        assert store.is_valid(token.secret, by="")
        with pytest.raises(OperationNotAllowed, match="vmpool-machine"):
            await hosts.create([LOOPBACK])


async def test_the_token_of_a_user_is_redeemed_only_if_the_leader_confirms_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, _, plan, tls = a_master(tmp_path)
    is_revoked: dict[str, bool] = {}

    def call(_method: str, creator: str) -> bool:
        if creator not in is_revoked:
            raise Unreachable("no leader")
        return is_revoked[creator]

    async def join(token: str, name: str) -> None:
        joining = partial(client.join, JoinToken.parse(token), name, f"{name}.example")
        await asyncio.to_thread(joining, Identity.new(), is_host=True, service_keys={})

    leader = nullcontext(SimpleNamespace(call=call))
    monkeypatch.setattr(joining_server, "open_client", lambda *_, **__: leader)
    monkeypatch.setattr(membership, "ROOT", tmp_path)
    authority = ssl.create_default_context(cadata=plan.authority.certificate)
    tokens = JoinTokens(seed_file=str(tmp_path / MASTER_SEED), tls_context=authority)
    store, listener = PlanStore(tmp_path), TcpListener(host=LOOPBACK, tls=tls)
    async with serve_http(make_app(store, tmp_path), [listener], HttpLimits()) as server:
        for module in (join_tokens, client):
            monkeypatch.setattr(module, "PORT", server.port)
        anna, bert, root = [await tokens.create([LOOPBACK], x) for x in ("anna", "bert", "")]
        await join(root, "of-root")
        with pytest.raises(DeployError, match="cannot be checked"):
            await join(anna, "of-anna")
        is_revoked.update(anna=False, bert=True)
        await join(anna, "of-anna")
        with pytest.raises(DeployError, match="unknown, used"):
            await join(anna, "again")
        with pytest.raises(DeployError, match="revoked"):
            await join(bert, "of-bert")
    assert [each.name for each in store.read().members] == ["n1", "of-root", "of-anna"]


async def test_a_machine_gets_the_password_of_the_proxy_only_during_its_update(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (identity, master, plan, tls), store = a_master(tmp_path), PlanStore(tmp_path)
    monkeypatch.setattr(joining_server, "open_client", lambda *_, **__: nullcontext())
    monkeypatch.setattr(joining_server, "fetch_proxy", lambda _: PROXY)
    request = partial(installation.request_proxy, plan, identity, master)
    listener = TcpListener(host=LOOPBACK, tls=tls)
    async with serve_http(make_app(store, tmp_path), [listener], HttpLimits()) as server:
        monkeypatch.setattr(client, "PORT", server.port)
        assert await asyncio.to_thread(request) is None
        wanted = Installation(machines=(master.uuid,), version="9", until_s=1e12)
        store.change(lambda plan: with_installation(plan, wanted))
        assert await asyncio.to_thread(request) == PROXY
