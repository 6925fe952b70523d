"""A catalog name leads only to an image that the pool has downloaded and verified.

See docs/design/guests.md#cloud-init-and-images.
"""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from pool_master.core.log.context import Context
from pool_master.core.storage.vdi import created_vdi
from pool_master.core.vm.installation import images as catalog
from pool_master.core.vm.installation.plan import call_id, disk_field
from pool_master.shell.api.image_catalog import DEFAULT_CATALOG, read_catalog
from pool_master.shell.hosts.host_disk import HostDisk
from pool_master.shell.http.outbound import allow_any_address
from pool_master.shell.transfers import images
from pool_master.shell.transfers.checksums import CHECKSUM_FILE_BYTES_MAX, find_checksum
from pool_master.shell.transfers.installation import imported_disk_context
from shared.xenapi.enums import Role
from shared.xenapi.errors import ImportFailed, OperationNotAllowed
from shared.xenapi.installation import IMPORT_FILE, UPLOADS_KEY
from shared.xenapi.refs import NULL, TaskRef
from tests.fuzz.pools import NEW_DRIVE
from tests.support.image_mirror import checksum_file
from tests.support.scopes import WEB, Teams, two_teams
from vmpool.simulator.clients.client import NEW_VM, Refused

# Simulated hosts import only raw data, which a file with the suffix .img may contain.
IMAGE: Final = "ubuntu-24.04"
ENTRY: Final = DEFAULT_CATALOG.entries[IMAGE]
CHUNK_BYTES: Final = 256 << 10
CONTENT: Final = b"boot".ljust(8 * CHUNK_BYTES, b"x")
SUM: Final = hashlib.sha256(CONTENT).hexdigest()


@dataclass
class Internet:
    """The publishers' servers, which send one chunk per second."""

    files: dict[str, bytes] = field(default_factory=dict)
    requests: list[str] = field(default_factory=list)

    def publish(self, content: bytes) -> None:
        self.files |= {ENTRY.url: content, ENTRY.checksum_url: checksum_file(IMAGE, content)}

    @asynccontextmanager
    async def download(self, url: str, is_allowed: Any, **options: Any) -> AsyncIterator[Any]:
        assert options.get("keeps_https") or url != ENTRY.checksum_url, "only HTTPS protects it"
        assert is_allowed is not allow_any_address, "a publisher could redirect into the pool"
        self.requests.append(url)
        if url not in self.files:
            raise ImportFailed("cannot resolve the host name")

        async def chunks(data: bytes) -> AsyncIterator[bytes]:
            for start in range(0, len(data), CHUNK_BYTES):
                await asyncio.sleep(1)
                yield data[start : start + CHUNK_BYTES]

        yield len(self.files[url]), chunks(self.files[url])


@pytest.fixture
def internet(monkeypatch: pytest.MonkeyPatch) -> Internet:
    async def refuse_all(_machines: object) -> Any:
        return lambda _address: False

    # The leader's relay needs real sockets, so the data takes the message bus.
    open_disk = HostDisk.open
    monkeypatch.setattr(HostDisk, "open", lambda disk, length=0, **_: open_disk(disk, length))
    (servers := Internet()).publish(CONTENT)
    monkeypatch.setattr(images, "open_download", servers.download)
    monkeypatch.setattr(images, "external_address_filter", refuse_all)
    monkeypatch.setattr(catalog, "DISK_BYTES_MIN", 4 << 20)
    monkeypatch.setattr(catalog, "MEMORY_BYTES", 1 << 30)
    return servers


@pytest.fixture
def teams(internet: Internet) -> Iterator[Teams]:
    with two_teams() as made:
        yield made
        made.assert_well("at the end")


def template_of(teams: Teams) -> str:
    return str(next(x for x in teams.pool.call("VM.get_images") if x["name"] == IMAGE)["template"])


def objects(teams: Teams) -> set[str]:
    return {*teams.pool.records("VM"), *teams.pool.records("VDI")}


def test_only_the_first_use_downloads_an_image(teams: Teams, internet: Internet) -> None:
    assert (template_of(teams), internet.requests) == ("", [])
    template = teams.pool.call("VM.download_image", IMAGE)
    assert teams.pool.call("VM.download_image", IMAGE) == template == template_of(teams)
    assert internet.requests == [ENTRY.checksum_url, ENTRY.url]
    vm = teams.pool.record("VM", teams.pool.call("VM.install", template, {"name_label": "new"}))
    assert (vm["catalog_image"], vm["other_config"]["login-user"]) == ("", "ubuntu")


def test_concurrent_first_uses_share_one_download(teams: Teams, internet: Internet) -> None:
    tasks = [teams.pool.call("Async.VM.download_image", IMAGE) for _ in range(3)]
    teams.pool.wait(30)
    results = {teams.pool.call("task.get_result", task) for task in tasks}
    assert results == {f"<value>{template_of(teams)}</value>"}
    assert internet.requests.count(ENTRY.url) == 1


@pytest.mark.parametrize("end", ["cancel", "leader change"])
def test_an_interrupted_download_leaves_nothing_and_can_be_repeated(teams: Teams, end: str) -> None:
    before, cluster = objects(teams), teams.pool.cluster
    task = teams.pool.call("Async.VM.download_image", IMAGE)
    teams.pool.wait(5)
    assert objects(teams) > before

    async def restart() -> None:
        cluster.kill_master(cluster.masters[0])
        cluster.start_master(cluster.masters[0])

    if end == "cancel":
        teams.pool.call("task.cancel", task)
    else:
        teams.pool.run(restart())
        teams.pool.call("host.get_all")
        teams.pool.log_in()
    teams.pool.wait(120)
    code = "TASK_CANCELLED" if end == "cancel" else "INSTALLATION_INTERRUPTED"
    assert (teams.pool.call("task.get_error_info", task)[0], objects(teams)) == (code, before)
    assert teams.pool.call("VM.download_image", IMAGE) == template_of(teams)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({ENTRY.url: CONTENT[:-1] + b"y"}, "has the sha256 checksum"),
        ({ENTRY.checksum_url: b"<html>secret</html>"}, "line 1 is not of the form"),
        ({ENTRY.checksum_url: bytes(CHECKSUM_FILE_BYTES_MAX + 1)}, "too large"),
        ({}, "vmpool vm import FILE --template"),
    ],
)
def test_an_unverified_image_leaves_nothing(
    teams: Teams, internet: Internet, changes: dict[str, bytes], reason: str
) -> None:
    before, internet.files = objects(teams), changes and internet.files | changes
    with pytest.raises(Refused, match=f"IMPORT_ERROR.*{reason}") as refusal:
        teams.pool.call("VM.download_image", IMAGE)
    assert "secret" not in str(refusal.value)
    assert objects(teams) == before


def test_a_refresh_replaces_the_template_and_changes_no_vm(
    teams: Teams, internet: Internet
) -> None:
    old = teams.pool.call("VM.download_image", IMAGE)
    vm = teams.pool.call("VM.install", old, {"name_label": "new"})
    before = teams.pool.record("VM", vm), teams.pool.record("VDI", teams.disk_of(vm))
    assert teams.pool.call("VM.download_image", IMAGE, NULL, True) == old
    internet.publish(CONTENT[::-1])
    assert teams.pool.call("VM.download_image", IMAGE) == old
    new = teams.pool.call("VM.download_image", IMAGE, NULL, True)
    assert old != new == template_of(teams)
    assert teams.pool.call("VM.get_by_name_label", IMAGE) == [new]
    assert (teams.pool.record("VM", vm), teams.pool.record("VDI", teams.disk_of(vm))) == before
    teams.pool.call("VM.uninstall", old, teams.pool.call("VM.get_uninstalled_objects", old))
    teams.pool.call("VM.start", vm, False, False)


def test_no_user_can_substitute_a_template(teams: Teams) -> None:
    forged = {**NEW_VM, "name_label": IMAGE, "is_a_template": True, "catalog_image": IMAGE}
    fake = teams.pool.call("VM.create", forged)
    assert teams.pool.call("VM.get_catalog_image", fake) == ""
    template = teams.pool.call("VM.download_image", IMAGE)
    assert teams.pool.call("VM.get_catalog_image", teams.pool.call("VM.clone", template, "x")) == ""
    for is_template in (False, True):  # In between, a guest could have changed the disk.
        teams.pool.call("VM.set_is_a_template", template, is_template)
    assert template_of(teams) == ""


def test_a_scoped_user_can_download_and_use_an_image_but_not_change_it(teams: Teams) -> None:
    anna = teams.user("anna", Role.VM_POWER_ADMIN, WEB)
    disks = anna.call("VDI.get_all")
    anna.call("Async.VM.download_image", IMAGE)
    teams.pool.wait(5)
    assert anna.call("VDI.get_all") == disks
    template = anna.call("VM.download_image", IMAGE)
    for user in (anna, teams.user("bert", Role.VM_ADMIN, "tag:db")):
        assert template in [x["template"] for x in user.call("VM.get_images")]
        values: Any = ({"name_label": "new"}, [], [], [], {}, {"user": "me", "guest_agent": "true"})
        user.call("VM.start", user.call("VM.install", template, *values), False, False)
    disk = teams.disk_of(template)
    for call in (
        ("VM.set_is_a_template", template, False),
        ("VM.set_name_label", template, "mine"),
        ("VM.destroy", template),
        ("VDI.resize", disk, str(8 << 20)),
        ("VBD.create", {**NEW_DRIVE, "VM": teams.web, "VDI": disk, "userdevice": "1"}),
        ("VM.download_image", IMAGE, NULL, True),
    ):
        assert anna.refusal(*call)[0] == "RBAC_PERMISSION_DENIED"


def test_a_user_can_supply_the_disk_of_an_installation_but_not_of_a_download(teams: Teams) -> None:
    anna, services = teams.user("anna", Role.VM_ADMIN, WEB), teams.api.leader.services
    assert services is not None
    pool = services.writer.pool

    def disk_context(ref: TaskRef) -> Context:
        task = pool.tasks[ref]  # The event log shows its command ID to the user.
        command_id = call_id(task.command_id, disk_field(0), "VDI.create")
        return Context(command_id=command_id, now=task.created, actor=task.owner, label="")

    ref = anna.call("Async.VM.download_image", IMAGE)
    caller = Mock(pool=pool, new_context=lambda: disk_context(ref))
    anna.call("task.add_to_other_config", ref, UPLOADS_KEY, created_vdi(disk_context(ref)))
    with pytest.raises(OperationNotAllowed):
        imported_disk_context(caller, ref)
    record = {**NEW_VM, "name_label": "new"}
    ref = anna.call("Async.VM.install", NULL, record, [{"source": IMPORT_FILE}])
    teams.pool.wait(1)
    assert imported_disk_context(caller, ref) == disk_context(ref)
    anna.call("task.cancel", ref)
    teams.pool.wait(30)


def test_an_error_omits_the_credentials_in_a_mirror_url(
    teams: Teams, monkeypatch: pytest.MonkeyPatch
) -> None:
    entry = replace(ENTRY, url="https://anna:secret@mirror/a.img?key=secret")
    monkeypatch.setitem(DEFAULT_CATALOG.entries, IMAGE, entry)
    with pytest.raises(Refused, match=r"download https://mirror/a\.img elsewhere"):
        teams.pool.call("VM.download_image", IMAGE)


def test_a_vm_from_a_local_image_uses_a_shared_default_sr(teams: Teams) -> None:
    call, host = teams.pool.call, next(iter(teams.pool.records("host")))
    local = call("SR.create", host, {"location": "/own"}, "0", "own", "", "file", "", False, {})
    template = call("VM.download_image", IMAGE, local)
    shared = call("pool.get_default_SR", *call("pool.get_all"))
    for options, expected in (({}, shared), ({"SR": local}, local)):
        vm = call(
            "VM.install", template, {"name_label": "new"}, [], [], [], options, {"user": "me"}
        )
        disks = [call("VBD.get_VDI", vbd) for vbd in call("VM.get_VBDs", vm)]
        assert {call("VDI.get_SR", disk) for disk in disks} == {expected}


def test_local_storage_does_not_limit_an_image_to_one_host(teams: Teams) -> None:
    call, hosts = teams.pool.call, list(teams.pool.records("host"))
    srs = [
        call("SR.create", x, {"location": f"/own{n}"}, "0", "own", "", "file", "", False, {})
        for n, x in enumerate(hosts)
    ]
    call("pool.set_default_SR", *call("pool.get_all"), srs[0])
    template = call("VM.download_image", IMAGE)
    call("host.disable", hosts[0])
    values: Any = ({"name_label": "new"}, [], [], [], {"assert_can_start": "true"}, {"user": "me"})
    call("VM.start", vm := call("VM.install", template, *values), False, False)
    assert call("VM.get_resident_on", vm) == hosts[1]
    call("PBD.unplug", *call("SR.get_PBDs", srs[0]))
    assert template_of(teams) == ""
    assert call("VM.download_image", IMAGE, srs[1]) == template_of(teams) != template


@pytest.mark.parametrize("image", DEFAULT_CATALOG.entries)
def test_the_checksum_file_of_each_publisher_is_understood(image: str) -> None:
    found = find_checksum(checksum_file(image, b"disk"), DEFAULT_CATALOG.entries[image].file_name)
    assert found in {hashlib.sha256(b"disk").hexdigest(), hashlib.sha512(b"disk").hexdigest()}


@pytest.mark.parametrize(
    "listing",
    [
        f"{SUM}  a.img\n{'0' * 64}  a.img\n",
        f"{SUM[:32]}  a.img\n",
        f"{SUM}0  a.img\n",
        f"{SUM}  aximg\n",
        f"{SUM}  other/a.img\n",
        f"# {SUM}  a.img\n",
        f"SHA512 (a.img) = {SUM}\n",
        "a" * CHECKSUM_FILE_BYTES_MAX,
    ],
    ids=lambda listing: listing[-20:],
)
def test_a_weak_ambiguous_or_foreign_checksum_is_refused(listing: str) -> None:
    with pytest.raises(ImportFailed):
        find_checksum(listing.encode(), "a.img")


@pytest.mark.parametrize(
    "text",
    [
        "[a",
        "a = 1",
        '[a]\nurl = "http://m/a"\nuser = "u"',
        '[a]\nurl = "file:///etc/shadow"\nchecksum_file = "S"\nuser = "u"',
        '[a]\nurl = "http://m/a"\nchecksum_file = "S"\nuser = "-oProxyCommand=x"',
    ],
)
async def test_an_invalid_catalog_is_reported_instead_of_ignored(text: str, tmp_path: Path) -> None:
    assert await read_catalog(str(tmp_path / "images.toml")) is DEFAULT_CATALOG
    (tmp_path / "images.toml").write_text(text)
    with pytest.raises(OperationNotAllowed, match=r"images\.toml"):
        await read_catalog(str(tmp_path / "images.toml"))
