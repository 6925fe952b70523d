"""A host's machine service responds to the steps of a patch run through a master's machine."""

import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from host_agent.shell.power import Power
from pool_master.shell.server.protocol import HttpLimits
from pool_master.shell.server.server import TcpListener, serve_http
from shared.network.http_proxy import HttpProxy
from shared.xenapi.patching import PackageReport, PatchStep
from tests.integration.machine.masters import LOOPBACK, a_master
from vmpool.machine.config.machine_files import Identity
from vmpool.machine.config.plan import Installation, Machine, admit, public_view, with_installation
from vmpool.machine.jobs.installation import NOT_INSTALLED, pending_installation
from vmpool.machine.joining import client, server
from vmpool.machine.joining.plan_store import PlanStore
from vmpool.machine.patching import responder
from vmpool.machine.patching.apt import NO_HTTP_REDIRECTS, PatchError
from vmpool.machine.patching.responder import PatchResponder
from vmpool.machine.patching.steps import Steps


@dataclass
class Host:
    """A machine without a master. Its steps are only recorded, and fail with `problem`."""

    root: Path
    master: PlanStore
    machine: Machine
    identity: Identity
    executed: list[PatchStep] = field(default_factory=list)
    recorded: list[PackageReport] = field(default_factory=list)
    has_leader: bool = True
    problem: str = ""

    def start_service(self) -> PatchResponder:
        store: Any = self
        return PatchResponder(store, self.identity, self.root)

    def read(self) -> Any:
        return public_view(self.master.read(), self.machine)

    def request(self, step: PatchStep | None, *, valid_s: float = 60.0) -> None:
        """Put a step into the plan, or with None withdraw the last one."""
        machines = (self.machine.uuid,) if step else ()
        until_s = time.time() + valid_s
        wanted = Installation(
            machines=machines, version=step or "", packages="a=b", until_s=until_s
        )
        self.master.change(lambda plan: with_installation(plan, wanted))


@pytest.fixture
async def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Host]:
    *_, tls = a_master(tmp_path)
    identity, store = Identity.new(), PlanStore(tmp_path)
    machine = Machine(name="n2", address="10.0.0.2", host_key=identity.host.public)
    store.change(lambda plan: admit(plan, machine))
    host = Host(tmp_path / "host", store, machine, identity)

    async def execute(_steps: Steps, step: PatchStep) -> None:
        host.executed.append(step)
        if host.problem:
            raise PatchError(host.problem)

    def record(_plan: object, sender: Machine, report: PackageReport) -> bool:
        assert sender.uuid == machine.uuid
        host.recorded += [report] * host.has_leader
        return host.has_leader

    monkeypatch.setattr(Steps, "execute", execute)
    monkeypatch.setattr(server, "record_packages", record)
    monkeypatch.setattr(responder, "request_proxy", lambda *_: None)
    listener = TcpListener(host=LOOPBACK, tls=tls)
    async with serve_http(server.make_app(store, tmp_path), [listener], HttpLimits()) as serving:
        monkeypatch.setattr(client, "PORT", serving.port)
        yield host


async def test_a_response_survives_a_restart_and_is_sent_until_the_pool_has_it(host: Host) -> None:
    host.request(PatchStep.INSTALL)
    assert pending_installation(host.read(), host.machine) is None
    host.has_leader, host.problem = False, "http://user:secret@mirror/debian has failed"
    await host.start_service().respond(host.read(), host.machine)
    restarted = host.start_service()
    await restarted.respond(host.read(), host.machine)
    for host.has_leader in (False, True, True):
        await restarted.poll()
    assert host.executed == [PatchStep.INSTALL]
    assert [x.response.problem for x in host.recorded] == ["http://mirror/debian has failed"]


async def test_no_response_is_sent_while_an_earlier_process_is_installing(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(responder, "is_installer_running", lambda: True)
    host.request(PatchStep.INSTALL)
    await host.start_service().respond(host.read(), host.machine)
    assert (host.executed, host.recorded) == ([], [])


async def test_no_response_is_sent_if_apt_outlives_systemd_run(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    polls_left: list[bool] = []

    async def lose_connection(*_: object, **_options: object) -> str:
        polls_left.extend([True] * 3)
        return "apt-get failed"

    monkeypatch.setattr(Steps, "execute", lambda steps, _step: steps.install(["apt-get"]))
    monkeypatch.setattr(responder, "run_installer", lose_connection)
    monkeypatch.setattr(responder, "is_installer_running", lambda: polls_left and polls_left.pop())
    monkeypatch.setattr(responder, "INSTALLER_POLL_INTERVAL_S", 0.0)
    host.request(PatchStep.INSTALL)
    await host.start_service().respond(host.read(), host.machine)
    assert (len(host.recorded), polls_left) == (1, [])


@pytest.mark.parametrize(
    ("name", "text", "is_proxied"),
    [
        ("sources.list", "deb http://mirror/a b c\n# deb [trusted=yes] http://mirror/d ./", True),
        ("sources.list", "deb [arch=amd64 trusted=yes] http://mirror/a ./", False),
        ("sources.list", "deb [trusted=yes] https://mirror/a ./", True),
        ("sources.list.d/a.list", "deb [allow-insecure=true] http://mirror:80/a ./", False),
        ("sources.list.d/a.sources", "URIs: http://mirror/a\nSuites: ./\nTrusted: yes", False),
        ("sources.list.d/a.sources", "URIs: http://mirror/a\nTrusted: no", True),
        ("apt.conf.d/lax", 'APT::Get::AllowUnauthenticated "true";', False),
    ],
)
async def test_the_pools_proxy_cannot_forge_the_packages_of_an_unsigned_source(
    host: Host, monkeypatch: pytest.MonkeyPatch, name: str, text: str, *, is_proxied: bool
) -> None:
    exceptions, options = list[str](), list[str]()

    async def execute(steps: Steps, _step: PatchStep) -> None:
        exceptions.extend(steps.apt.variables["no_proxy"].split(","))
        options.extend(steps.apt.options)

    for path, content in {"sources.list": "deb http://mirror/debian a main", name: text}.items():
        (file := host.root / "etc/apt" / path).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(content)
    monkeypatch.setattr(Steps, "execute", execute)
    monkeypatch.setattr(responder, "request_proxy", lambda *_: HttpProxy(url="http://proxy:3128"))
    host.request(PatchStep.CHECK)
    await host.start_service().respond(host.read(), host.machine)
    assert ("mirror" not in exceptions) == is_proxied
    assert options == ([] if is_proxied else [*NO_HTTP_REDIRECTS])


async def test_an_inactive_request_gets_a_response_but_is_not_executed(host: Host) -> None:
    service = host.start_service()
    for step, valid_s in ((PatchStep.CHECK, 60), (None, 0), (PatchStep.INSTALL, -1)):
        host.request(step, valid_s=valid_s)
        await service.respond(host.read(), host.machine)
    assert host.executed == [PatchStep.CHECK]
    responses = [(x.response.request, x.response.problem) for x in host.recorded]
    assert responses == [(1, ""), (2, ""), (3, NOT_INSTALLED)]


@pytest.mark.parametrize(
    ("is_host", "reasons", "reboots"),
    [(False, ("kernel",), 1), (False, (), 0), (True, ("kernel",), 0)],
)
async def test_only_a_tiebreaker_that_needs_it_reboots_itself(
    host: Host, monkeypatch: pytest.MonkeyPatch, *, is_host: bool, reasons: tuple[str], reboots: int
) -> None:
    ordered = []

    async def stop(request: object) -> None:
        ordered.append(request)

    async def survey(_steps: Steps, known: PackageReport) -> PackageReport:
        return replace(known, reboot_reasons=reasons)

    monkeypatch.setattr(responder, "machine_power", lambda _command: Power(stop=stop))
    monkeypatch.setattr(Steps, "survey", survey)
    monkeypatch.setattr(Steps, "disabled", lambda _steps: "")
    host.request(PatchStep.REBOOT)
    for _boot in range(2):
        await host.start_service().respond(host.read(), replace(host.machine, is_host=is_host))
    assert len(ordered) == reboots
