"""The command line, the web UI and Xen Orchestra's calls create SRs on a scripted SAN."""

import json
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final
from uuid import uuid4

import pytest
from defusedxml.ElementTree import fromstring
from msgspec.structs import replace

from shared.storage.luns import Lun, LunContent, Reservation
from tests.support.browser import logged_in, needs_browser, open_form, open_view, table_row
from tests.support.cli import json_output, vmpool
from tests.support.pool import refusal, until
from tests.support.scripted_san import PASSWORD, PORTALS, PoolWithSan, changing

pytestmark = pytest.mark.nats
GIB: Final = 2**30
EMPTY: Final = Lun(scsi_id="3600empty", size=100 * GIB, vendor="LIO-ORG")
VMFS: Final = Lun(
    scsi_id="3600vmfs", size=GIB, number=1, content=LunContent.VMFS, description="a VMFS datastore"
)
ISCSI: Final = ("--iscsi", "192.0.2.50", "--chap-user", "vmpool")


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PoolWithSan]:
    pool = PoolWithSan(tmp_path_factory.mktemp("san"))
    try:
        pool.start()
        yield pool
        pool.stop()
    finally:
        pool.kill_all()


@pytest.fixture
def pool(running: PoolWithSan) -> Iterator[PoolWithSan]:
    with changing(running.san_file) as san:
        san.luns, san.failed_paths = {lun.scsi_id: lun for lun in (EMPTY, VMFS)}, {}
        san.mounted_on = ""
    yield running
    with running.session() as api:
        for sr in api.SR.get_by_name_label("san"):
            for pbd in api.SR.get_PBDs(sr):
                api.PBD.unplug(pbd)
            api.SR.forget(sr)


def create(pool: PoolWithSan, *options: str, code: int = 0, password: str = PASSWORD) -> str:
    done = vmpool(pool, "sr", "create", "san", *options, code=code, stdin=f"{password}\n")
    return " ".join((done.stdout + done.stderr).split())


def test_xen_orchestras_form_creates_an_sr_and_its_password_is_stored_nowhere_else(
    pool: PoolWithSan, tmp_path: Path
) -> None:
    with pool.session() as api:
        host = api.host.get_all()[0]
        config = {"target": "192.0.2.50", "chapuser": "vmpool", "chappassword": PASSWORD}
        for code, key, path in (
            ("96", "targetIQN", "TGT/TargetIQN"),
            ("107", "SCSIid", "LUN/SCSIid"),
        ):
            error = refusal(api.SR.probe, host, config, "lvmoiscsi", {})
            assert error[0] == f"SR_BACKEND_FAILURE_{code}"
            config[key] = fromstring(error[3]).findtext(path) or ""
        assert api.SR.probe(host, config, "lvmoiscsi", {}) == "<SRlist />"
        sr = api.SR.create(host, config, "0", "san", "", "lvmoiscsi", "user", True, {})
        pbds = api.SR.get_PBDs(sr)
        until(lambda: all(map(api.PBD.get_currently_attached, pbds)), what="all hosts connect")
        api.PBD.unplug(pbds[1])
        api.PBD.set_device_config(pbds[1], {**config, "port": "3260"})
        configs = [*map(api.PBD.get_device_config, pbds)]
        for password, is_as_before in (("another password", False), (PASSWORD, True)):
            vmpool(pool, "sr", "set-password", "san", stdin=f"{password}\n")
            same = [api.PBD.get_device_config(pbd) in configs for pbd in pbds]
            assert same == len(pbds) * [is_as_before]
        # The tasks of these calls record their parameters, even if the calls fail.
        api.Async.SR.probe_ext(host, config, "lvmoiscsi", {})
        api.Async.SR.create(host, config, "0", "again", "", "lvmoiscsi", "user", True, {})
        api.Async.PBD.create({"host": host, "SR": sr, "device_config": config})
        api.Async.PBD.set_device_config(pbds[0], config)
        records = [api.PBD.get_all_records(), api.task.get_all_records()]
    vmpool(pool, "support-bundle", str(tmp_path / "bundle.tar.gz"))
    with tarfile.open(tmp_path / "bundle.tar.gz") as bundle:
        members = filter(None, map(bundle.extractfile, bundle.getmembers()))
        texts = [str(member.read()) for member in members]
    texts += [str(records), vmpool(pool, "log", "export").stdout]
    assert "chappassword_secret" in texts[-1]
    assert not [text for text in texts if PASSWORD in text]
    files = (file for file in pool.data.rglob("*") if file.is_file())
    holders = [file for file in files if PASSWORD.encode() in file.read_bytes()]
    assert all("/KV_" in str(file) for file in holders), holders


def test_a_lun_that_another_host_has_mounted_is_not_erased(pool: PoolWithSan) -> None:
    with changing(pool.san_file) as san:
        san.mounted_on = "host2"
    config = {"SCSIid": VMFS.scsi_id, "erase": VMFS.scsi_id}
    with pool.session() as api:
        (host,) = api.host.get_by_name_label("host1")
        error = refusal(api.SR.create, host, config, "0", "san", "", "lvmohba", "user", True, {})
    assert "in use on host2, and holds a VMFS datastore" in " ".join(error)
    with changing(pool.san_file) as san:
        assert san.luns[VMFS.scsi_id] == VMFS


@pytest.mark.nightly
def test_the_command_lists_the_luns_and_erases_only_on_request(pool: PoolWithSan) -> None:
    assert "refused the CHAP password" in create(pool, *ISCSI, code=1, password="wrong")
    listing = create(pool, *ISCSI, code=2)
    assert "3600empty 0 100 GiB LIO-ORG empty 3600vmfs 1 1 GiB a VMFS datastore" in listing
    assert "add --erase 3600vmfs" in create(pool, "--hba", "--lun", "3600vmfs", code=1)
    assert "must be the SCSI id" in create(
        pool, "--hba", "--lun", "3600vmfs", "--erase", "3600empty", code=1
    )
    assert create(pool, "--hba", "--erase", "3600vmfs").endswith("Created the SR san.")
    assert "this pool's SR san" in create(pool, "--hba", "--erase", "3600vmfs", code=1)


@pytest.mark.nightly
def test_the_command_names_a_host_that_cannot_connect_and_reattaches(pool: PoolWithSan) -> None:
    with changing(pool.san_file) as san:
        san.failed_paths = {"host2": [*PORTALS]}
    lun = (*ISCSI, "--lun", "3600empty", "--host", "host1")
    assert "host2 cannot use san: SR_BACKEND_FAILURE_141: No portal responds" in create(pool, *lun)
    with changing(pool.san_file) as san:
        san.failed_paths = {"host2": [PORTALS[1]]}
    expected = [dict.fromkeys(PORTALS, True), {PORTALS[0]: True, PORTALS[1]: False}]
    until(
        lambda: [row["paths"] for row in json_output(pool, "sr", "paths", "san")] == expected,
        what="the second host connects automatically",
    )
    assert "192.0.2.51:3260 failed" in " ".join(vmpool(pool, "sr", "paths", "san").stdout.split())
    with pool.session() as api:
        assert "MULTIPATH_PERIODIC_ALERT" in str(api.message.get_all_records())
        uuid = api.SR.get_uuid(*api.SR.get_by_name_label("san"))
    vmpool(pool, "sr", "forget", "san")
    assert "add --attach" in create(pool, *lun, code=1)
    attached = json.loads(create(pool, *lun, "--attach", "--json"))
    assert (attached["uuid"], attached["failed_hosts"]) == (uuid, {})


@pytest.mark.nightly
def test_the_keys_of_another_pool_are_cleared_only_on_request(pool: PoolWithSan) -> None:
    keys = Reservation(keys=(0xABC,), is_held=True)
    lun = replace(EMPTY, content=LunContent.SR, sr_uuid=str(uuid4()), reservation=keys)
    with changing(pool.san_file) as san:
        san.luns[lun.scsi_id] = lun
    options = ("--hba", "--lun", lun.scsi_id, "--attach")
    assert "--clear-keys" in create(pool, *options, code=1)
    assert create(pool, *options, "--clear-keys").endswith("Attached the SR san.")
    with changing(pool.san_file) as san:
        remaining = san.luns[lun.scsi_id].reservation.keys
    assert (len(remaining), 0xABC in remaining) == (2, False)


@pytest.mark.nightly
def test_the_commands_warn_of_a_lun_without_reservations(pool: PoolWithSan) -> None:
    with changing(pool.san_file) as san:
        san.luns[EMPTY.scsi_id] = replace(EMPTY, reservation=Reservation(is_supported=False))
    assert "no persistent reservations" in create(pool, "--hba", "--lun", EMPTY.scsi_id)
    plan = " ".join(vmpool(pool, "ha", "plan").stdout.split())
    assert "The LUN of the SR san has no persistent reservations" in plan
    assert json_output(pool, "ha", "plan")["srs_without_reservations"] == ["san"]
    assert json_output(pool, "ha", "plan")["storage_loss"]["delay_s"] == 300


@pytest.mark.nightly
def test_the_command_creates_an_nfs_sr_in_a_mounted_share(
    pool: PoolWithSan, tmp_path: Path
) -> None:
    assert "does not exist" in create(pool, "--nfs", f"{tmp_path}/missing", code=1)
    created = json.loads(create(pool, "--nfs", str(tmp_path), "--json"))
    with pool.session() as api:
        assert (api.SR.get_type(created["ref"]), created["failed_hosts"]) == ("nfs", {})


@needs_browser
@pytest.mark.nightly
def test_the_web_ui_creates_an_sr_and_shows_its_paths(pool: PoolWithSan, browser: Any) -> None:
    with logged_in(browser, pool.server, pool.user, pool.password) as page:
        open_view(page, "Storage")
        form = open_form(page, "Add storage")
        form.get_by_label("Name", exact=True).fill("san")
        form.get_by_label("Content").select_option("Disks on an iSCSI SAN")
        form.get_by_label("iSCSI portals").fill("192.0.2.50")
        form.get_by_label("CHAP user").fill("vmpool")
        form.get_by_label("CHAP password").fill("wrong")
        form.get_by_role("button", name="Find LUNs").click()
        form.get_by_role("alert").get_by_text("refused the CHAP password").wait_for()
        form.get_by_label("CHAP password").fill(PASSWORD)
        form.get_by_role("button", name="Find LUNs").click()
        form.get_by_role("combobox", name="LUN").select_option("3600vmfs")
        form.get_by_role("button", name="Add").click()
        question = page.get_by_role("dialog", name="Use LUN 1")
        question.get_by_text("holds a VMFS datastore").wait_for()
        question.get_by_role("button", name="Erase and use").click()
        table_row(page, "Storage san").get_by_text("On all hosts").wait_for()

        with changing(pool.san_file) as san:
            san.failed_paths = {"host2": [PORTALS[1]]}
        table_row(page, "Storage san").get_by_role("link", name="1 failed path").click()
        page.get_by_role("list", name="Paths").get_by_text(f"{PORTALS[1]} failed").wait_for()


@needs_browser
@pytest.mark.nightly
def test_both_clients_give_an_sr_another_portal(pool: PoolWithSan, browser: Any) -> None:
    def plugged_at() -> set[str]:
        with pool.session() as api:
            pbds = map(api.PBD.get_record, api.SR.get_PBDs(*api.SR.get_by_name_label("san")))
            return {x["device_config"]["target"] if x["currently_attached"] else "" for x in pbds}

    create(pool, *ISCSI, "--lun", EMPTY.scsi_id)
    done = vmpool(pool, "sr", "relocate", "san", PORTALS[1], "--yes", stdin=f"{PASSWORD}\n")
    assert "stale copy" in done.stderr
    assert plugged_at() == {PORTALS[1]}

    with logged_in(browser, pool.server, pool.user, pool.password) as page:
        open_view(page, "Storage")
        table_row(page, "Storage san").get_by_role("link", name="san", exact=True).click()
        page.get_by_role("button", name="More").last.click()
        page.get_by_role("button", name="Change location").click()
        dialog = page.get_by_role("dialog", name="Change the location")
        dialog.get_by_text("stale copy").wait_for()
        dialog.get_by_label("iSCSI portals").fill(PORTALS[0])
        dialog.get_by_label("CHAP password").fill(PASSWORD)
        dialog.get_by_role("button", name="Change location").click()
        dialog.wait_for(state="detached")
    until(lambda: plugged_at() == {PORTALS[0]}, what="all hosts connect")
