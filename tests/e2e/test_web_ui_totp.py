"""The second factor in the web UI.

The test has its own pool, because it changes the login policy.
"""

import time
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import pyotp
import pytest

from tests.support.browser import logged_in, needs_browser, new_context, open_view
from tests.support.cli import vmpool
from tests.support.pool import running_pool

pytestmark = [needs_browser, pytest.mark.nightly]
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


def test_a_user_enrols_when_required_and_logs_in_with_a_code(browser: Any, tmp_path: Path) -> None:
    with running_pool(tmp_path, hosts=1) as pool:
        vmpool(pool, "user", "create", "anna", "--role", "read-only", stdin=f"{PASSWORD}\n")
        with logged_in(browser, pool.server, pool.user, pool.password) as admin:
            open_view(admin, "Users").get_by_label("Require two-factor authentication").click()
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
