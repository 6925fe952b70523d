"""The pool's HTTP proxy, set with `vmpool` and in the web UI."""

import shutil
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
import XenAPI

from shared.xenapi.jobs import CHECK_SECRETS
from shared.xenapi.vm_keys import BACKUP_SECRETS
from tests.support.browser import logged_in, needs_browser, open_view, region
from tests.support.cli import vmpool
from tests.support.http_proxy import PASSWORD, USER, RecordingProxy, recording_proxy
from tests.support.pool import RunningPool, until

# This label is too long for the DNS, so the lookup fails without a query.
SERVER = f"http://{'a' * 64}.example"


@pytest.fixture
def proxy(xenapi: Any) -> Iterator[RecordingProxy]:
    with recording_proxy() as server:
        yield server
    xenapi.pool.set_http_proxy(*xenapi.pool.get_all(), {"url": ""})
    xenapi.pool.set_alert_secrets({"webhook-url": ""})
    xenapi.pool.set_backup_secrets(CHECK_SECRETS, {})


@pytest.mark.skipif(shutil.which("restic") is None, reason="needs restic")
def test_imports_webhooks_and_backups_use_the_proxy_and_its_password_stays_secret(
    pool: RunningPool, xenapi: Any, proxy: RecordingProxy
) -> None:
    shown = vmpool(pool, "pool", "proxy", proxy.url, "--as", USER, stdin=PASSWORD).stdout
    refused = vmpool(pool, "vm", "import", f"{SERVER}/a.raw?http://127.0.0.1/", code=1).stderr
    assert "127.0.0.1 belongs to this pool" in refused
    xenapi.pool.set_alert_secrets({"webhook-url": f"{SERVER}/hook"})
    assert xenapi.pool.send_test_alert() == {"webhook": ""}

    xenapi.pool.set_backup_secrets(CHECK_SECRETS, dict.fromkeys(BACKUP_SECRETS, "secret"))
    task = xenapi.Async.VM_backup.check_target(f"s3:{SERVER}/bucket")
    until(lambda: "/bucket" in str(proxy.requests), what="restic has used the proxy")
    with suppress(XenAPI.Failure):  # The check may have failed already.
        xenapi.task.cancel(task)
    until(lambda: not xenapi.task.get_jobs(), what="the check has ended")

    assert all(has_login for _, has_login in proxy.requests)
    public = shown, xenapi.pool.get_all_records(), xenapi.task.get_all_records()
    assert "hush" not in str(public)
    logs = [*pool.data.rglob("*.log"), *pool.data.rglob("*.sqlite*")]
    assert logs
    assert [x for x in logs if b"hush-hush" in x.read_bytes()] == []


@pytest.mark.nightly
@needs_browser
def test_the_web_ui_sets_edits_and_removes_the_proxy(
    browser: Any, pool: RunningPool, xenapi: Any, proxy: RecordingProxy
) -> None:
    def save(fields: dict[str, str]) -> Any:
        card.get_by_role("button", name="Edit HTTP proxy").click()
        for label, value in fields.items():
            card.get_by_label(label, exact=True).fill(value)
        card.get_by_role("button", name="Save").click()
        card.get_by_label("Proxy URL").wait_for(state="hidden")
        return xenapi.pool.get_proxy_credentials()

    with logged_in(browser, pool.server, pool.user, pool.password) as page:
        open_view(page, "Pool")
        card = region(page, "General")
        save({"Proxy URL": proxy.url, "User": USER, "Password": PASSWORD})
        card.get_by_text(proxy.url).wait_for()
        edited = save({"Exceptions": "*.lan"})
        assert (edited["password"], edited["exceptions"].split(",")[0]) == (PASSWORD, "lan")
        assert save({"Proxy URL": ""}) == {}
