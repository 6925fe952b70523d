"""The second factor in the web UI, and in the pool of `vmpool up`.

Each test has its own pool, because it changes the login policy.
"""

import time
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import pyotp
import pytest

from tests.support.authenticator import enrol
from tests.support.browser import logged_in, needs_browser, new_context, open_view
from tests.support.cli import argv, environment, json_output, vmpool
from tests.support.pool import refusal, running_pool

pytestmark = pytest.mark.nightly
PASSWORD: Final = "correct horse"


def sign_in(page: Any) -> None:
    page.get_by_label("User", exact=True).fill("anna")
    page.get_by_label("Password", exact=True).fill(PASSWORD)
    page.get_by_role("button", name="Log in").click()


def confirm_enrolment(page: Any) -> tuple[pyotp.TOTP, list[str]]:
    dialog = page.get_by_role("dialog")
    app = pyotp.TOTP(dialog.get_by_label("Secret", exact=True).input_value())
    dialog.get_by_label("Code from the app").fill(app.now())
    dialog.get_by_role("button", name="Confirm").click()
    codes = dialog.get_by_label("Recovery codes").inner_text().split()
    dialog.get_by_role("button", name="Done").click()
    return app, codes


def test_vmpool_up_restarts_and_runs_jobs_although_root_needs_a_code(tmp_path: Path) -> None:
    with running_pool(tmp_path, hosts=2) as pool:
        vmpool(pool, "totp", "require")
        _, codes = enrol(argv(), environment(pool.data))
        pool.stop()
        pool.start()
        (root,) = json_output(pool, "totp", "status")["users"]
        assert (root["name"], root["enrolled"]) == (pool.user, True)
        vmpool(pool, "vm", "create", "web", "--memory", "64MiB")
        (store := tmp_path / "backups").mkdir()
        vmpool(pool, "backup", "schedule", "--to", str(store), "--verify", "0")
        vmpool(pool, "backup", "run")
        vmpool(pool, "vm", "start", "web", "--on", "host2")
        vmpool(pool, "ha", "enable", "--tolerate", "1")
        vmpool(pool, "vm", "protect", "web")
        assert json_output(pool, "ha", "forecast", "--kill", "host2")
        vmpool(pool, "ha", "disable")

        log_in = ("session.login_with_password", pool.user)
        assert "one-time code" in refusal(pool.call, *log_in, pool.password)[2]
        session = pool.call(*log_in, pool.password + codes[0])
        (request,) = pool.call("event.get_log", session, {"type": "LoginCodeRequested"})
        assert (request["actor"], request["outcome"]) == (f"user:{pool.user}", "requested")
        assert "asked for a one-time code" in vmpool(pool, "audit").stdout
        vmpool(pool, "totp", "reset", pool.user)
        session = pool.call(*log_in, pool.password)
        assert refusal(pool.call, "VM.get_all", session)[0] == "RBAC_PERMISSION_DENIED"


@needs_browser
def test_a_user_enrols_when_required_and_logs_in_with_a_code(browser: Any, tmp_path: Path) -> None:
    with running_pool(tmp_path, hosts=1) as pool:
        vmpool(pool, "user", "create", "anna", "--role", "read-only", stdin=f"{PASSWORD}\n")
        with logged_in(browser, pool.server, pool.user, pool.password) as admin:
            users = open_view(admin, "Users")
            users.get_by_role("button", name="Two-factor authentication").click()
            admin.get_by_label("Your password").fill(pool.password)
            admin.get_by_role("button", name="Continue").click()
            confirm_enrolment(admin)
            users.get_by_label("Require two-factor authentication").click()
            admin.get_by_role("dialog").get_by_role("button", name="Require").click()
            admin.get_by_role("checkbox", name="Require two-factor", checked=True).wait_for()
        with closing(new_context(browser)) as context:
            page = context.new_page()
            page.goto(f"{pool.server}/ui/")
            sign_in(page)
            app, codes = confirm_enrolment(page)
            with page.expect_navigation():
                page.get_by_role("button", name="Log out").click()

            sign_in(page)
            page.get_by_label("One-time code").fill("aaaa-aaaa-aaaa-aaaa")
            page.get_by_role("button", name="Log in").click()
            page.get_by_text("the recovery code is wrong").wait_for()
            page.get_by_label("One-time code").fill(app.at(int(time.time()) + 30))
            page.get_by_role("button", name="Log in").click()

            open_view(page, "Users").get_by_role("button", name="Two-factor authentication").click()
            page.get_by_label("Your password").fill(PASSWORD)
            page.get_by_role("button", name="Continue").click()
            page.get_by_label("One-time code").fill(codes[0])
            page.get_by_role("button", name="Continue").click()
            assert confirm_enrolment(page)[0].secret != app.secret
