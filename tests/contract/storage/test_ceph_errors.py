"""A real Ceph that refuses, is full or hangs causes an error that names the cause, in time."""

import base64
import errno
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from deploy.lab.ceph import POOL, Ceph
from deploy.lab.preflight import lab_unavailable_reason
from host_agent.shell.storage.ceph import commands
from host_agent.shell.storage.ceph.commands import RbdError
from shared.images import qemu_img
from shared.xenapi.errors import SrBackendFailure, SrFull
from tests.contract.hypervisors import daemons
from tests.contract.storage.ceph_hosts import SIZE, Host, a_host, content, sr_at, written
from tests.contract.storage.locations import Place
from tests.contract.storage.srs import calm, names_in, needs_qemu
from tests.support.lab.ceph import device_config, needs_ceph, running_ceph, stopped
from tests.support.pool import until

pytestmark = [needs_qemu, needs_ceph, pytest.mark.libvirt, pytest.mark.lab, pytest.mark.nightly]


@pytest.fixture(scope="module")
def ceph() -> Iterator[Ceph]:
    if reason := lab_unavailable_reason():
        pytest.skip(reason)
    with running_ceph(daemons()[0].address.rpartition(".")[0] + ".254") as cluster:
        yield cluster


@pytest.fixture
def place(ceph: Ceph) -> Place:
    return Place("rbd", device_config(ceph))


def a_user(ceph: Ceph, name: str, *capabilities: str) -> dict[str, str]:
    key = ceph.run_tool("auth", "get-or-create-key", f"client.{name}", *capabilities)
    return {"user": name, "key": key.strip()}


def rbd(ceph: Ceph, *arguments: str, program: str = "rbd") -> str:
    argv = (program, "--conf", str(ceph.conf), "--pool", POOL, *arguments)
    return subprocess.run(argv, check=True, capture_output=True, text=True, timeout=60).stdout


async def activate_for_a_guest(host: Host, name: str) -> None:
    async with host.storage.activate(host.sr, {name: True}, is_exclusive=True):
        pass


async def test_each_wrong_setting_is_named_and_replaces_no_working_key(
    ceph: Ceph, place: Place, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ceph.run_tool("osd", "pool", "create", "empty", "1")
    wrong_key = base64.b64encode(base64.b64decode(ceph.key)[:12] + os.urandom(16)).decode()
    reader = a_user(ceph, "reader", "mon", "profile rbd", "osd", "profile rbd-read-only")
    other_pools_user = a_user(ceph, "other", "mon", "profile rbd", "osd", "profile rbd pool=empty")
    no_osd = a_user(ceph, "no-osd", "mon", "profile rbd")
    cases = [
        ({"key": wrong_key}, errno.EACCES, "rejected the login of client.vmpool"),
        (a_user(ceph, "no-mon", "osd", "profile rbd"), errno.EACCES, "mon 'profile rbd'"),
        (other_pools_user, errno.EPERM, "lacks a capability"),
        (reader | {"pool": "empty"}, errno.EPERM, "osd 'profile rbd pool=empty'"),
        ({"pool": "nobodys"}, errno.ENOENT, "no pool nobodys"),
        ({"hosts": f"{ceph.address}:1"}, errno.ETIMEDOUT, f"monitors ({ceph.address}:1)"),
    ]
    async with a_host(place, tmp_path) as host:
        for changes, number, text in cases:
            wrong = replace(sr_at(place, **changes), sr_uuid=host.sr.sr_uuid)
            with monkeypatch.context() as patch, pytest.raises(RbdError) as refused:  # noqa: PT012
                if number == errno.ETIMEDOUT:
                    patch.setattr(commands, "CONNECT_TIMEOUT_S", 1)
                await host.storage.attach(wrong, is_new=True)
            message = refused.value.parameters[-1]
            assert (refused.value.errno, text in message) == (number, True), message
            assert (wrong.device_config["key"] or "?") not in message
        # Ceph 16 refuses this user, and Ceph 18 does not respond.
        with pytest.raises(RbdError, match=f"osd 'profile rbd pool={POOL}'"):
            await host.storage.attach(sr_at(place, **no_osd), is_new=True)
        with pytest.raises(RbdError, match="requires a login"):
            await host.storage.attach(sr_at(place, user="", key=""), is_new=True)
        await host.storage.check(host.sr)


@contextmanager
def over_quota(ceph: Ceph) -> Iterator[None]:
    def is_full() -> bool:
        return "full_quota" in ceph.run_tool("osd", "pool", "ls", "detail")

    ceph.run_tool("osd", "pool", "set-quota", POOL, "max_bytes", "1")
    try:
        until(is_full, what="the pool is full")
        yield
    finally:
        ceph.run_tool("osd", "pool", "set-quota", POOL, "max_bytes", "0")
        until(lambda: not is_full(), what="the pool has space")


async def test_a_full_pool_refuses_new_disks_but_lets_old_ones_be_deleted(
    ceph: Ceph, place: Place, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(commands, "FULL_CHECK_INTERVAL_S", 0.5)
    async with a_host(place, tmp_path) as host:
        kept, unwanted = await host.disk(), await host.disk()
        await written(await host.image(kept), tmp_path, 7)
        snapshot = host.order(kept, is_linked=True, is_read_only=True)
        with over_quota(ceph):
            assert (await host.storage.measure(host.sr)).free == 0
            for order in (host.order(), host.order(kept), snapshot):
                with pytest.raises(SrFull):
                    await host.storage.create_disks((order,), calm())
            with pytest.raises(SrFull):
                await activate_for_a_guest(host, kept)
            await host.storage.check(host.sr)
            await host.storage.delete(host.sr, unwanted)
        await activate_for_a_guest(host, kept)
        assert await host.volumes() == [kept]
        assert await content(await host.image(kept), tmp_path) == b"\x07" * SIZE


@pytest.mark.parametrize("hanging", ["mon*", "osd*"])
async def test_calls_to_a_hanging_cluster_time_out(
    ceph: Ceph, place: Place, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hanging: str
) -> None:
    async with a_host(place, tmp_path) as host:
        name = await host.disk()
        image = await host.image(name)
        with stopped(ceph, hanging), monkeypatch.context() as patch:
            patch.setattr(commands, "COMMAND_TIMEOUT_S", 0.5)
            patch.setattr(commands, "SCRIPT_TIMEOUT_S", 0.5)
            for call in (
                lambda: host.storage.check(host.sr),
                lambda: host.storage.scan(host.sr),
                lambda: activate_for_a_guest(host, name),
                lambda: host.storage.delete(host.sr, name),
                lambda: host.storage.create_disks((host.order(),), calm()),
                lambda: host.storage.resize(host.sr, name, image_format="raw", size=2 * SIZE),
            ):
                with pytest.raises(SrBackendFailure) as failure:
                    await call()
                assert failure.value.parameters[0] == str(errno.ETIMEDOUT)
            patch.setattr(qemu_img, "CEPH_REQUEST_TIMEOUT_S", 1)
            with pytest.raises(SrBackendFailure, match="timed out"):
                await content(image, tmp_path)
        assert await host.volumes() == [name]


async def test_foreign_images_are_neither_disks_nor_changed(
    ceph: Ceph, place: Place, tmp_path: Path
) -> None:
    foreign = ["broken", "tpm-theirs", "vm-100-disk-0", "x.raw.deleted", "x.raw.tmp"]
    for name in foreign:
        rbd(ceph, "create", "--size=4M", name)
    rbd(ceph, "snap", "create", "vm-100-disk-0@theirs")
    # This image makes every command fail that opens all images.
    rbd(ceph, "rm", "rbd_id.broken", program="rados")
    async with a_host(place, tmp_path) as host:
        name = await host.disk()
        assert await names_in(host.storage, host.sr) == [name]
    assert sorted(rbd(ceph, "ls").split()) == foreign
    assert "theirs" in rbd(ceph, "snap", "ls", "vm-100-disk-0")
    rbd(ceph, "snap", "purge", "vm-100-disk-0")
    for name in foreign:
        rbd(ceph, "rm", name)
