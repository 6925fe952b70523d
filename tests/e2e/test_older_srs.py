"""Both clients show the loss of an SR that was replaced by an older copy, and accept the copy."""

from collections.abc import Iterator
from typing import Any

import pytest

from host_agent.shell.simulated.machine_wide import open_disks
from tests.fuzz.pools import NEW_DISK
from tests.support.browser import logged_in, needs_browser, open_view, table_row
from tests.support.cli import vmpool
from tests.support.pool import RunningPool, refusal, until

pytestmark = [pytest.mark.nats, pytest.mark.nightly]


@pytest.fixture
def pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningPool]:
    """Yield a pool whose SR `nas` is an older copy."""
    pool = RunningPool(tmp_path_factory.mktemp("older"), hosts=1, hypervisor="simulated")
    try:
        pool.start()
        with pool.session() as api:
            where, disks = {"location": "/nas"}, open_disks(pool.data / "fabric")
            sr = api.SR.create(api.host.get_all()[0], where, "0", "nas", "", "nfs", "", True, {})
            api.VDI.create({**NEW_DISK, "SR": sr})
            copy = dict(disks.items())
            api.VDI.create({**NEW_DISK, "SR": sr})
            disks.update(copy)
            assert refusal(api.SR.scan, sr)[0] == "SR_ROLLED_BACK"
        yield pool
        pool.stop()
    finally:
        pool.kill_all()


def data_loss(pool: RunningPool) -> str:
    with pool.session() as api:
        return str(api.SR.get_data_loss(*api.SR.get_by_name_label("nas")))


def test_the_command_states_the_loss_before_it_accepts_the_copy(pool: RunningPool) -> None:
    assert "The copy lacks up to" in vmpool(pool, "sr", "accept-rollback", "nas", code=1).stderr
    assert data_loss(pool)
    vmpool(pool, "sr", "accept-rollback", "nas", "--yes")
    assert not data_loss(pool)


@needs_browser
def test_the_web_ui_states_the_loss_and_accepts_the_copy(pool: RunningPool, browser: Any) -> None:
    with logged_in(browser, pool.server, pool.user, pool.password) as page:
        open_view(page, "Storage")
        table_row(page, "Storage nas").get_by_role("link", name="nas", exact=True).click()
        page.get_by_role("button", name="Accept older copy").last.click()
        dialog = page.get_by_role("dialog", name="Accept the older copy")
        dialog.get_by_text("The copy lacks up to").wait_for()
        dialog.get_by_role("button", name="Accept older copy").click()
        until(lambda: not data_loss(pool), what="the copy is accepted")
