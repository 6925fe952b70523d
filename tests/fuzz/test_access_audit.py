"""Every API method and route records exactly the disclosures and denials that it declares.

The methods and routes come from the API's registries, so new ones are tested automatically.
"""

import asyncio
import inspect
import random
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from typing import Any, Final

import pytest
from starlette.routing import Route

from pool_master.core.api.accounts.roles import HTTP_PERMISSIONS, HttpPermission
from pool_master.core.api.classes import method_table
from pool_master.core.log import access_events as aev
from pool_master.core.log.events import LoginFailed, RecordedEvent
from pool_master.core.schema.datamodel import (
    MANDATORY,
    Audit,
    Kind,
    MethodKind,
    Parameter,
    secret_call,
)
from pool_master.shell.hosts.queries import HostQueries
from pool_master.shell.http.calls import Call, Failure, Success
from pool_master.shell.http.join_tokens import JoinTokens
from pool_master.shell.http.peers import Remote
from pool_master.shell.log.writer import ProposalDropped, Writer
from pool_master.shell.transfers import pool_dump, updates
from shared.protocol.codec import encode
from shared.protocol.requests.diagnostics import CollectLogs, LogsCollected
from shared.protocol.requests.nbd import ExportByNbd, NbdExported
from shared.protocol.vtpm import ReadVtpm, VtpmResponse, WriteVtpm
from shared.xenapi.enums import Role
from shared.xenapi.refs import NULL
from tests.fuzz.pools import typed
from tests.fuzz.scope_attacks import at_once
from tests.fuzz.site_attacks import CALLS, all_of_http, asked
from tests.support.scopes import PEER, WEB, Teams, User, two_teams

DENIED: Final = "RBAC_PERMISSION_DENIED"
UNKNOWN: Final = "OpaqueRef:11111111-2222-3333-4444-555555555555"
# The value of all string parameters, and the content of all secrets. It is valid base64.
SECRET: Final = "c2VjcmV0c2VjcmV0"
# The expected event of each method and route that has one, with the class of its object.
METHOD_EVENTS: Final[dict[str, tuple[type, str]]] = {
    "VDI.get_nbd_info": (aev.DataRead, "VDI"),
    "VTPM.get_contents": (aev.SecretRead, "VTPM"),
    "pool.get_backup_secrets": (aev.SecretRead, ""),
    "pool.get_proxy_credentials": (aev.SecretRead, ""),
    "pool.get_site_account": (aev.SecretRead, ""),
    "pool.create_join_token": (aev.SecretRead, ""),
    "host.migrate_receive": (aev.SecretRead, "host"),
    "session.begin_totp_enrolment": (aev.SecretRead, ""),
    "host.get_service_log": (aev.HostLogsRead, "host"),
    "event.get_log": (aev.AuditLogRead, ""),
    "event.search_log": (aev.AuditLogRead, ""),
    "event.get_log_status": (aev.AuditLogRead, ""),
    "event.verify_log": (aev.ActionRequested, ""),
    "event.get_proof": (aev.AuditLogRead, ""),
    "event.get_reasons": (aev.AuditLogRead, ""),
    "session.create_historical": (aev.AuditLogRead, ""),
    "VTPM.set_contents": (aev.ActionRequested, "VTPM"),
    "host.power_on": (aev.ActionRequested, "host"),
    "host.restart_agent": (aev.ActionRequested, "host"),
    "host.restart_hypervisor": (aev.ActionRequested, "host"),
    "host.syslog_reconfigure": (aev.ActionRequested, "host"),
    "pool.designate_new_master": (aev.ActionRequested, "host"),
    "pool.step_down_master": (aev.ActionRequested, ""),
    "pool.send_test_alert": (aev.ActionRequested, ""),
    "session.logout_subject_identifier": (aev.ActionRequested, ""),
}
ROUTE_EVENTS: Final[dict[str, tuple[type, str]]] = {
    "/export": (aev.DataRead, "VM"),
    "/export_metadata": (aev.DataRead, "VM"),
    "/export_raw_vdi": (aev.DataRead, "VDI"),
    "/pool/xmldbdump": (aev.SecretRead, ""),
    "/host_logs_download": (aev.HostLogsRead, "host"),
    "/system-status": (aev.HostLogsRead, "host"),
    "/audit_log": (aev.AuditLogRead, ""),
}
# These methods end the session, need none, or wait. Other tests below call them.
# After pool.declare_rewound, the pool would refuse most other calls.
LEFT_OUT: Final = (
    *("session.logout", "session.login_with_password", "event.next", "event.from"),
    "pool.declare_rewound",
)


class Audited:
    """A pool whose hosts hand out `SECRET`, and the events that it has written."""

    def __init__(self, teams: Teams) -> None:
        self.teams, self.log = teams, list[RecordedEvent]()
        services = teams.api.leader.services
        assert services is not None
        self.writer: Writer = services.writer
        self.writer.listeners.append(lambda commit: self.log.extend(commit.events))
        self.objects = self.create_objects(teams.web)
        self.app = all_of_http(teams)
        self.take()

    def create_objects(self, vm: str) -> dict[str, str]:
        """Give a VM a snapshot and a TPM, and return the objects for requests, by class."""
        teams, record = self.teams, self.teams.pool.record("VM", vm)
        return {
            "VM": vm,
            "VDI": teams.disk_of(teams.pool.call("VM.snapshot", vm, "before")),
            "VTPM": teams.pool.call("VTPM.create", vm, False),
            "VBD": record["VBDs"][0],
            "VIF": record["VIFs"][0],
            "host": teams.thief_ref,
            "network": teams.network,
        }

    def replace_deleted_objects(self) -> None:
        """Start again with a new VM if a call has deleted one of `objects`."""
        tables = self.writer.pool.tables
        if any(ref not in tables[name] for name, ref in self.objects.items()):
            self.objects = self.create_objects(self.teams.new_vm("web", tags=["web"]))

    def take(self) -> list[RecordedEvent]:
        """Return the access events since the last call, and start a new period for repeats."""
        counts = self.teams.api.sessions.audit_counts
        self.teams.pool.run(counts.flush())
        counts.end_term()
        found = [each for each in self.log if isinstance(each.event, aev.AccessEvent)]
        self.log.clear()
        return found

    def take_events(self) -> list[Any]:
        """Like `take`, but without the metadata."""
        return [each.event for each in self.take()]

    def get(self, user: User, path: str, method: str = "GET", **query: str) -> tuple[int, str]:
        """Send an HTTP request in a user's session, and return the status and the body."""
        request = asked(self.app, method, path, {"session_id": user.session, **query})
        response: tuple[int, str] = self.teams.pool.run(request)
        return response

    def value_for(self, parameter: Parameter) -> Any:
        """Return a valid value that names the VM `web` or its parts, if the type allows that."""
        kind = parameter.type
        plain: dict[Kind, Any] = {Kind.STRING: SECRET, Kind.MAP: {}, Kind.SET: [], Kind.RECORD: {}}
        if kind.kind is Kind.REF:
            return self.objects.get(kind.name, UNKNOWN)
        is_plain = kind.kind in plain
        return plain[kind.kind] if is_plain else typed(self.teams, random.Random(0), kind)

    def assert_event(
        self, found: list[RecordedEvent], expected: tuple[type, str], user: User, label: str
    ) -> None:
        """Check that `found` is one event of the expected type, with the user, object and VM."""
        kind, class_name = expected
        assert [type(each.event) for each in found] == [kind], label
        actor, event = found[0].actor, found[0].event
        session = self.teams.api.sessions.get(user.session)
        assert session is not None
        assert (actor.name, actor.address) == (session.auth_user_name, PEER.address), label
        assert getattr(event, "ref", NULL) == self.objects.get(class_name, NULL), label
        has_vm = class_name in {"VM", "VDI", "VTPM", "VBD", "VIF"}
        assert getattr(event, "vm", NULL) == (self.objects["VM"] if has_vm else NULL), label
        stored = encode(found[0])
        assert SECRET.encode() not in stored, label
        assert user.session.removeprefix("OpaqueRef:").encode() not in stored, label


@pytest.fixture
def audited(monkeypatch: pytest.MonkeyPatch) -> Iterator[Audited]:
    """Replace the disclosures that simulated machines lack."""
    real_query = HostQueries.query

    async def query(self: HostQueries, host: Any, request: Any, *more: Any, **named: Any) -> Any:
        match request:
            case ReadVtpm() | WriteVtpm():
                return VtpmResponse(contents=SECRET.encode())
            case ExportByNbd():
                return NbdExported(name=SECRET, port=1, certificate="", subject="")
            case CollectLogs():
                return LogsCollected(archive=SECRET.encode())
            case _:
                return await real_query(self, host, request, *more, **named)

    async def create_token(*_arguments: Any) -> str:
        return SECRET

    async def write_backup(_replica: Any, file: Any, **_names: str) -> None:
        file.write_text(SECRET)

    monkeypatch.setattr(asyncio, "to_thread", at_once)
    monkeypatch.setattr(HostQueries, "query", query)
    monkeypatch.setattr(JoinTokens, "create", create_token)
    monkeypatch.setattr(pool_dump, "write_backup", write_backup)
    with two_teams() as teams:
        yield Audited(teams)


def users_of_all_roles(teams: Teams) -> list[User]:
    """Return a scoped user, and a user for each role. The last one is a pool-admin."""
    scoped = teams.user("scoped", Role.VM_POWER_ADMIN, WEB)
    return [scoped, *(teams.user(f"a-{role}", role) for role in Role)]


def test_every_route_and_every_method_with_secrets_must_declare_its_audit() -> None:
    assert inspect.signature(secret_call).parameters["audit"].default is inspect.Parameter.empty
    assert not HttpPermission._field_defaults
    declared = {name: x for name, (_, x) in method_table().items() if x.audit is not Audit.NOTHING}
    # Only these pass through AccessAudit.execute.
    assert {x.kind for x in declared.values()} == {MethodKind.SHELL}
    assert {name for name, x in declared.items() if x.audit is not Audit.OWN_EVENT} == {
        *METHOD_EVENTS
    }
    # The result of an `Async.` call is stored in the event log.
    disclosing = (Audit.GUEST_DATA, Audit.SECRET, Audit.HOST_LOGS)
    assert [name for name, x in declared.items() if x.audit in disclosing and x.has_async] == []
    silent = {name for name, x in HTTP_PERMISSIONS.items() if x.audit is Audit.NOTHING}
    assert {x for x in silent if not x.startswith("http/put_") and "rrd" not in x} == {
        "http/unanswered"
    }


def check_call(audited: Audited, user: User, name: str, *, is_scoped: bool) -> bool:
    """Call a method, check its events, and return whether it has succeeded."""
    parameters = method_table()[name][1].parameters
    response = user.try_call(name, *map(audited.value_for, parameters))
    found, label = audited.take(), f"{name}: {response!r:.200}"
    code = response.description[0] if isinstance(response, Failure) else ""
    declared = METHOD_EVENTS.get(name)
    if code == DENIED:
        required = (x.type for x in parameters if x.default is MANDATORY)
        named = next((x.name for x in required if x.kind is Kind.REF), "")
        audited.assert_event(found, (aev.AccessDenied, named), user, label)
        assert found[0].cause == found[0].event.method == name  # type: ignore[attr-defined]
    elif is_scoped and code in {"HANDLE_INVALID", "UUID_INVALID"}:
        assert [x.event for x in found if x.cause == name][-1].error == code  # type: ignore[attr-defined]
    elif declared and (not code or declared[0] in {aev.ActionRequested, aev.AuditLogRead}):
        audited.assert_event(found, declared, user, label)
    else:
        assert found == [], label
    return isinstance(response, Success)


@pytest.mark.parametrize("stride", [12, pytest.param(1, marks=pytest.mark.nightly)])
def test_every_method_records_exactly_its_declared_events_for_every_role(
    audited: Audited, stride: int
) -> None:
    """Of the generated field accessors, only one in `stride` is called."""
    users, succeeded = users_of_all_roles(audited.teams), set()
    audited.take()
    methods = {name: x for name, (_, x) in method_table().items() if name not in LEFT_OUT}
    accessors = [name for name, x in methods.items() if x.request.__name__ == "AccessorRequest"]  # type: ignore[union-attr]
    skipped = {*accessors} - {*accessors[::stride]}
    names = sorted(methods, key=lambda name: (name not in METHOD_EVENTS, "destroy" in name))
    for name in (each for each in names if each not in skipped):
        for user in users:
            if check_call(audited, user, name, is_scoped=user is users[0]):
                succeeded.add(name)
            audited.replace_deleted_objects()
    disclosures = {name for name, (kind, _) in METHOD_EVENTS.items() if "Read" in kind.__name__}
    # These need a password, a time or a reference as their string parameter.
    unreachable = {"session.begin_totp_enrolment", "session.create_historical", "event.get_reasons"}
    unreachable.add("event.get_proof")  # A simulated master has no Merkle tree.
    unreachable.add("host.get_service_log")  # It needs the name of a service.
    assert disclosures - succeeded == unreachable


def test_every_route_records_exactly_its_declared_events_for_every_role(
    audited: Audited, monkeypatch: pytest.MonkeyPatch, tmp_path: Any
) -> None:
    monkeypatch.setattr(pool_dump, "scratch_directory", lambda _: nullcontext(tmp_path))
    monkeypatch.setattr(updates, "_start_update", lambda *_: asyncio.sleep(0))
    teams, objects = audited.teams, audited.objects
    teams.pool.call("VTPM.destroy", objects["VTPM"])
    routes = [x for x in audited.app.routes if isinstance(x, Route) and x.path not in CALLS]
    host_uuid, served = teams.pool.record("host", objects["host"])["uuid"], set()
    for user in users_of_all_roles(teams):
        for route, method in ((x, m) for x in routes for m in sorted(x.methods or {"GET"})):
            named = "VDI" if "vdi" in route.path else "VM"
            query = {"vdi" if named == "VDI" else "ref": objects[named], "host_uuid": host_uuid}
            if method in {"HEAD", "OPTIONS", "CONNECT"}:
                continue
            audited.take()
            status, body = audited.get(user, route.path, method, start="0", **query)
            found, label = audited.take(), f"{method} {route.path}: {status} {body[:100]}"
            if status == 403:
                named = "" if route.path == "/metrics" else named
                audited.assert_event(found, (aev.AccessDenied, named), user, label)
            elif status < 400 and route.path in ROUTE_EVENTS:
                audited.assert_event(found, ROUTE_EVENTS[route.path], user, label)
                served.add(route.path)
            else:
                assert [x for x in found if "_INVALID" not in repr(x.event)] == [], label
    assert served == {*ROUTE_EVENTS}


def test_an_export_of_all_metadata_names_each_vm(audited: Audited) -> None:
    teams = audited.teams
    status, _ = audited.get(teams.user("anna", Role.VM_ADMIN), "/export_metadata", all="true")
    events = audited.take_events()
    assert status == 200
    assert {x.vm for x in events if isinstance(x, aev.DataRead)} == {teams.vm, teams.web, teams.db}
    assert [x.vm for x in events if isinstance(x, aev.SecretRead)] == [teams.web]


@pytest.mark.parametrize("prefix", ["", "Async."])
def test_blocked_operations_and_hidden_vms_are_denials(audited: Audited, prefix: str) -> None:
    teams = audited.teams
    anna = teams.user("anna", Role.VM_ADMIN, WEB)
    teams.pool.call("VM.add_to_blocked_operations", teams.web, "destroy", SECRET)
    anna.try_call("VM.assert_operation_valid", teams.web, "destroy")
    for vm in (teams.web, teams.db):
        anna.try_call(f"{prefix}VM.destroy", vm)
    assert audited.take_events() == [
        aev.AccessDenied(method="VM.destroy", error=error, ref=vm, vm=vm)  # type: ignore[arg-type]
        for vm, error in ((teams.web, "OPERATION_BLOCKED"), (teams.db, "HANDLE_INVALID"))
    ]


def test_denied_async_calls_neither_fill_the_log_nor_store_their_arguments(
    audited: Audited,
) -> None:
    teams = audited.teams
    anna = teams.user("anna", Role.VM_ADMIN, WEB)
    teams.pool.call("VM.add_to_blocked_operations", teams.web, "clone", "no")
    for vm, error in ((teams.web, "OPERATION_BLOCKED"), (teams.db, "HANDLE_INVALID")):
        audited.take()
        task = anna.call("Async.VM.clone", vm, SECRET)
        assert anna.call("task.get_error_info", task)[0] == error
        for _ in range(28):
            anna.try_call("Async.VM.clone", vm, SECRET)
        assert anna.refusal("Async.VM.clone", vm, SECRET) == anna.refusal("VM.clone", vm, SECRET)
        assert len([x for x in audited.log if x.actor.name == "anna"]) <= 15
        assert SECRET.encode() not in encode(audited.log)
        assert sum(x.count for x in audited.take_events()) == 31


def test_a_session_reference_as_an_argument_does_not_reach_the_log(audited: Audited) -> None:
    anna = audited.teams.user("anna", Role.POOL_ADMIN)
    anna.try_call("Async.VM.destroy", anna.session)
    assert anna.session.encode() not in encode(audited.log)


def test_a_session_for_a_past_state_records_its_reads_of_the_log(audited: Audited) -> None:
    rita = audited.teams.user("rita", Role.READ_ONLY)
    rita.session = rita.call("session.create_historical", str(audited.writer.pool.sequence))
    audited.take()
    rita.call("event.get_reasons", audited.teams.web)
    assert audited.take_events() == [aev.AuditLogRead(method="event.get_reasons")]


def test_a_hidden_vm_cannot_be_told_from_a_missing_one_through_the_log(audited: Audited) -> None:
    teams = audited.teams
    anna = teams.user("anna", Role.VM_OPERATOR, WEB)
    entries = anna.call("event.get_log", {"limit": "1000"})

    def observe(ref: str) -> list[Any]:
        audited.take()
        errors = [anna.refusal(name, ref) for name in ("VM.get_record", "VM.pause", "VM.destroy")]
        response = audited.get(anna, "/console", ref=ref)
        return [str([*errors, response]).replace(ref, ""), len(audited.take())]

    assert observe(teams.db) == observe(UNKNOWN)
    assert anna.call("event.get_log", {"limit": "1000"}) == entries
    for criteria in ({"type": "AccessDenied"}, {"ref": teams.db}, {"actor": "user:anna"}):
        assert anna.call("event.get_log", criteria) == []
    assert len(teams.pool.call("event.get_log", {"type": "AccessDenied", "ref": teams.db})) >= 3


def test_nothing_is_disclosed_while_the_log_cannot_be_written(
    audited: Audited, monkeypatch: pytest.MonkeyPatch
) -> None:
    teams, objects = audited.teams, audited.objects
    admin, reader = teams.user("anna", Role.POOL_ADMIN), teams.user("rita", Role.READ_ONLY)

    def refuse(_proposal: Any) -> None:
        raise ProposalDropped

    with monkeypatch.context() as patch:
        patch.setattr(audited.writer, "enqueue", refuse)
        for method, name in (("VDI.get_nbd_info", "VDI"), ("VTPM.get_contents", "VTPM")):
            assert admin.refusal(method, objects[name]) == ["HOST_STILL_BOOTING"]
        for path in ("/export_metadata", "/host_logs_download"):
            assert audited.get(admin, path, ref=teams.db) == (503, "HOST_STILL_BOOTING\n")
        assert admin.call("event.get_log", {"limit": "1"})
    # A writer that accepts proposals, but never completes them.
    with monkeypatch.context() as patch:
        patch.setattr(audited.writer, "enqueue", lambda _: teams.pool.loop.create_future())
        began = teams.pool.loop.time()
        assert reader.refusal("VM.destroy", teams.web)[0] == DENIED
        assert teams.pool.loop.time() == began
        assert admin.try_call("VTPM.get_contents", objects["VTPM"]) is None


def test_logouts_and_pending_counts_are_written_when_the_leader_steps_down(
    audited: Audited,
) -> None:
    teams = audited.teams
    rita = teams.user("rita", Role.READ_ONLY)
    for _ in range(3):
        rita.log_in()
        rita.refusal("VM.destroy", teams.web)
        rita.call("session.logout")
    master = teams.pool.cluster.masters[0].master
    assert master is not None
    master.step_down("")
    teams.pool.wait(2.0)
    for kind in (aev.AccessDenied, aev.LoggedOut):
        assert sum(x.event.count for x in audited.log if isinstance(x.event, kind)) == 3


def test_only_a_machine_of_the_pool_can_report_the_address_of_a_client(audited: Audited) -> None:
    api, machine = audited.teams.api, "192.0.2.200"
    api.master_addresses = lambda: [f"{machine}:443"]
    for sender in (machine, PEER.address):
        call = Call(method="session.login_with_password", parameters=["", "wrong"])
        audited.teams.pool.run(api.call(call, Remote(address=sender, forwarded_for="203.0.113.5")))
    audited.teams.pool.wait(1.0)
    assert [(x.actor.address, x.event) for x in audited.log if x.actor.address] == [
        ("203.0.113.5", LoginFailed(via=machine)),
        (PEER.address, LoginFailed()),
    ]


@pytest.mark.nightly
def test_an_idle_web_ui_and_xen_orchestra_add_at_most_10_events_in_an_hour(
    audited: Audited,
) -> None:
    """The web UI follows the audit log, and both clients follow all objects."""
    teams = audited.teams
    audited.take()
    users = [teams.user(name, Role.POOL_ADMIN) for name in ("browser", "orchestra")]

    async def call(user: User, method: str, *values: Any) -> Any:
        response = await teams.api.call(
            Call(method=method, parameters=[user.session, *values]), PEER
        )
        assert isinstance(response, Success), response
        return response.value

    async def follow_log() -> None:
        after = "0"
        await call(users[0], "event.get_reasons", teams.web)
        while True:
            query = {"after": after, "wait": "4", "limit": "1000", "bookkeeping": "false"}
            page = await call(users[0], "event.get_log", query)
            after = page[-1]["sequence"] if page else after

    async def follow_objects(user: User, timeout_s: float) -> None:
        token = ""
        while True:
            token = (await call(user, "event.from", ["*"], token, timeout_s))["token"]
            await call(user, "pool.get_all_records")

    async def idle() -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(3_601.0):
                await asyncio.gather(
                    follow_log(), *map(follow_objects, users, (4.0, 60.0), strict=False)
                )

    teams.pool.loop.run_until_complete(idle())
    added = [x.event for x in audited.log if x.actor.address]
    assert len(added) <= 10, added
    assert sum(x.count for x in added if isinstance(x, aev.AuditLogRead)) >= 900
