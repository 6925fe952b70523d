"""Users, roles and tokens of a running pool, and their entries in the audit log."""

import json
import subprocess
import time
from typing import Any

import pyotp

from shared.xenapi.refs import role_ref
from tests.e2e.conftest import MakeVm
from tests.e2e.sdk.users import PASSWORD, logged_in
from tests.support.cli import argv, environment, json_output, vmpool
from tests.support.pool import RunningPool, refusal
from vmpool.client.pool_client import open_client as client_for
from vmpool.client.second_factor import SecondFactor
from vmpool.client.settings import GlobalOptions, resolve_target


def users(xenapi: Any) -> dict[str, dict[str, Any]]:
    """The records of all users by their names; other tests may have some of their own."""
    found = xenapi.subject.get_all_records().values()
    return {one["subject_identifier"]: one for one in found}


def events_of(xenapi: Any, **wanted: str) -> list[dict[str, str]]:
    found: list[dict[str, str]] = xenapi.event.get_log({"limit": "1000", **wanted})
    return found


def test_a_user_is_limited_to_its_role_and_its_actions_are_logged(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm, anna: str
) -> None:
    vm, before = make_vm(), xenapi.event.get_current_id()
    with logged_in(pool, "anna", PASSWORD) as hers:
        hers.VM.start(vm, False, False)
        denied = refusal(hers.VM.destroy, vm)
        assert denied[:2] == ["RBAC_PERMISSION_DENIED", "VM.destroy"]
        assert refusal(hers.subject.set_password, anna, PASSWORD)[0] == "RBAC_PERMISSION_DENIED"
        assert "anna" in xenapi.session.get_all_subject_identifiers()

    done = events_of(xenapi, ref=vm, actor="anna", address="127.0.0.1", after=before)
    assert "OperationAccepted" in {event["type"] for event in done}
    assert {event["role"] for event in done} == {"vm-operator"}
    assert not events_of(xenapi, ref=vm, address="192.0.2.1")
    assert "scrypt" not in json.dumps(events_of(xenapi, ref=anna))
    shown = vmpool(pool, "audit", "--actor", "anna", "--address", "127.0.0.1").stdout
    assert "logged in" in shown
    assert "from 127.0.0.1" in shown


def test_a_session_ends_when_its_user_changes(pool: RunningPool, xenapi: Any, anna: str) -> None:
    def log_in() -> str:
        return str(pool.call("session.login_with_password", "anna", PASSWORD))

    first, second = log_in(), log_in()
    pool.call("session.change_password", first, PASSWORD, "battery staple")
    assert pool.call("VM.get_all", first) is not None
    assert refusal(pool.call, "VM.get_all", second) == ["SESSION_INVALID", second]
    assert refusal(log_in)[0] == "SESSION_AUTHENTICATION_FAILED"

    xenapi.subject.remove_from_roles(anna, role_ref("vm-operator"))
    assert refusal(pool.call, "VM.get_all", first) == ["SESSION_INVALID", first]


def test_a_token_is_a_password_until_it_is_revoked(pool: RunningPool, xenapi: Any) -> None:
    made = vmpool(pool, "token", "create", "ci", "--role", "read-only", "--expires", "1d")
    token = made.stdout.strip()
    with logged_in(pool, "ci", token) as by_token:
        assert by_token.host.get_all()
        assert refusal(by_token.pool.set_name_label, "x", "y")[0] == "RBAC_PERMISSION_DENIED"
        assert token not in json.dumps(events_of(xenapi, type="SubjectCreated"))
        vmpool(pool, "token", "revoke", "ci")
        assert refusal(by_token.host.get_all)[0] == "SESSION_AUTHENTICATION_FAILED"
    assert refusal(pool.call, "session.login_with_password", "ci", token)[0] == (
        "SESSION_AUTHENTICATION_FAILED"
    )


def test_users_are_managed_from_the_command_line(pool: RunningPool, xenapi: Any) -> None:
    adds = ("user", "create", "bert", "--role", "vm-admin")
    refused = vmpool(pool, *adds, stdin="short\n", code=1)
    assert "password cannot be shorter than 8 characters" in refused.stderr
    vmpool(pool, *adds, stdin=f"{PASSWORD}\n")
    assert users(xenapi)["bert"]["is_token"] is False
    with logged_in(pool, "bert", PASSWORD) as his:
        assert his.VM.get_all() is not None
    listed = vmpool(pool, "user", "list").stdout.splitlines()
    assert ["bert", "vm-admin", "user", "whole", "pool"] in [line.split() for line in listed]
    vmpool(pool, "user", "destroy", "bert")
    assert "bert" not in users(xenapi)


def test_a_second_factor_works_with_the_command_line_and_the_sdk(
    pool: RunningPool, xenapi: Any, anna: str
) -> None:
    as_anna = ("--user", "anna", "--password", PASSWORD)
    with subprocess.Popen(
        argv(*as_anna, "totp", "enrol"),
        env=environment(pool.data),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as enrol:
        assert enrol.stdout is not None
        secret = next(line for line in enrol.stdout if line.startswith("Secret:")).split()[1]
        first, second, third = enrol.communicate(pyotp.TOTP(secret).now())[0].split()[-3:]
    assert json_output(pool, "totp", "status")["required"] is False
    assert xenapi.subject.get_has_totp(anna)

    assert "--otp" in vmpool(pool, *as_anna, "vm", "list", code=2).stderr
    code = pyotp.TOTP(secret).at(int(time.time()) + 30)
    with logged_in(pool, "anna", PASSWORD + code) as hers:
        assert hers.VM.get_all()
    assert "already used" in vmpool(pool, *as_anna, "--otp", code, "vm", "list", code=1).stderr
    vmpool(pool, *as_anna, "--otp", first, "--otp", second, "user", "passwd", stdin=f"{PASSWORD}\n")

    # A command that logs in several times needs only one code.
    factor = SecondFactor([third])
    options = GlobalOptions(
        user="anna", password=PASSWORD, data=str(pool.data), second_factor=factor
    )
    for _ in range(2):
        with client_for(resolve_target(options)) as client:
            assert client.call("VM.get_all")
    (session,) = factor.sessions.values()
    factor.close()
    assert refusal(pool.call, "VM.get_all", session)[0] == "SESSION_INVALID"

    vmpool(pool, "totp", "reset", "anna")
    assert not xenapi.subject.get_has_totp(anna)
    assert secret not in json.dumps(events_of(xenapi, ref=anna))
