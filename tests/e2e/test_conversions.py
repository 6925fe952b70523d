"""A conversion changes a VM completely or not at all, and does not trust its guest (I58)."""

import re
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest

from pool_master.core.schema.default_records import OWNED_BOOT_VBD, disk_record
from shared.xenapi.start_blocks import ConversionBlock, with_conversion_block
from tests.e2e.maintenance import target_of
from tests.support.cli import vmpool
from tests.support.conversions import (
    CONVERTED,
    NEW,
    STEPS,
    UNCHANGED,
    WRITE,
    before_step,
    create_guest,
    needs_virt_v2v,
    state_of,
    use_script,
    write_script,
)
from tests.support.linux.small_guest import prepare_helper_vm
from tests.support.ovf import disk, ovf
from tests.support.pool import RunningPool, running_pool, until
from vmpool.client.disks import default_sr, disks_of
from vmpool.client.errors import ApiError, OperationError, UsageError
from vmpool.client.interfaces import default_network
from vmpool.client.output.advice import explain
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.progress import BackgroundProgress
from vmpool.client.transfers import IMPORT_PATH, upload
from vmpool.importing import conversion, overlays
from vmpool.importing.options import ConversionOptions, converter_request

pytestmark = needs_virt_v2v
FAIL = "raise RuntimeError('it fails')"


@pytest.fixture(scope="module")
def own_pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningPool]:
    with running_pool(tmp_path_factory.mktemp("conversions"), hosts=1) as started:
        yield started


@pytest.fixture
def client(own_pool: RunningPool) -> Iterator[PoolClient]:
    with open_client(target_of(own_pool)) as opened:
        yield opened


@pytest.fixture
def vm(client: PoolClient) -> str:
    vifs = [{"network": default_network(client)}]
    return create_guest(client, vifs=vifs, options={"TPM": True}, cloud_init={"user": "anna"})


@pytest.fixture
def convert(client: PoolClient, vm: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """A function that converts `vm` with the given lines of Python."""

    def run(body: str = WRITE) -> str:
        use_script(monkeypatch, write_script(tmp_path, body))
        return conversion.convert_vm(client, BackgroundProgress(), vm, ConversionOptions())

    return run


def crash_between_uploads(convert: Callable[[], str]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(conversion._Conversion, "discard_clones", lambda _: None)
        before_step(patch, STEPS["between uploads"], lambda: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            convert()


def test_a_conversion_keeps_its_snapshot_and_the_users_blocks(
    client: PoolClient, vm: str, convert: Any
) -> None:
    blocks = {"start": "not | before Monday", "copy": "", "destroy": "precious"}
    client.call("VM.set_blocked_operations", vm, blocks)
    crash_between_uploads(convert)
    snapshot = convert()
    assert (state_of(client, vm), state_of(client, snapshot)) == (CONVERTED, UNCHANGED)
    assert client.call("VM.get_blocked_operations", vm) == blocks
    assert len(client.call("VM.get_snapshots", vm)) == 2
    await_no_clones(client)


@pytest.mark.nightly
def test_a_raw_disk_is_converted(client: PoolClient, vm: str, convert: Any) -> None:
    record = disk_record("raw", default_sr(client), 1 << 20, sm_config={"type": "raw"})
    raw = client.call("VDI.create", record)
    client.call("VDI.copy", disks_of(client, vm)[0], "OpaqueRef:NULL", "OpaqueRef:NULL", raw)
    client.call("VBD.create", OWNED_BOOT_VBD | {"VM": vm, "VDI": raw})
    convert()
    assert state_of(client, vm) == ("virtio", 3 * ["new"])


def await_no_clones(client: PoolClient) -> None:
    def find_clones() -> list[Any]:
        disks = client.call("VDI.get_all_records").values()
        return [x for x in disks if x["job"].get("purpose") == "conversion"]

    until(lambda: not find_clones(), what="the clones are deleted")


@pytest.mark.parametrize("step", ["virt-v2v", "swap"])
def test_data_that_is_written_during_a_conversion_is_kept(
    client: PoolClient, vm: str, convert: Any, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    second = disks_of(client, vm, writable_only=True)[1]
    write = partial(
        upload, client, IMPORT_PATH, BytesIO(NEW), lambda *_: None, size=len(NEW), vdi=second
    )
    before_step(monkeypatch, STEPS[step], write)
    with pytest.raises((OperationError, ApiError), match="its disks have changed"):
        convert()
    assert state_of(client, vm) == ("sata", ["old", "new"])
    await_no_clones(client)


@pytest.mark.parametrize("advice", [0, 1], ids=["revert", "keep"])
def test_a_vm_that_release_0_3_0_has_partly_converted_stays_blocked(
    own_pool: RunningPool, client: PoolClient, vm: str, convert: Any, advice: int
) -> None:
    snapshot = client.call("VM.get_uuid", client.call("VM.snapshot", vm, "before-conversion"))
    block = ConversionBlock(run="a", last_start="1", snapshot=snapshot)
    client.call("VM.set_blocked_operations", vm, with_conversion_block({"copy": "no"}, block))
    with pytest.raises(OperationError, match="may be partly converted") as refusal:
        convert()
    assert "start" not in client.call("VM.get_allowed_operations", vm)
    vmpool(own_pool, *re.findall("`vmpool (.*?)`", str(refusal.value))[advice].split())
    convert()
    assert state_of(client, vm) == CONVERTED
    assert client.call("VM.get_blocked_operations", vm) == {"copy": "no"}


def test_an_old_leader_changes_nothing_and_the_user_is_told_to_finish_the_update(
    client: PoolClient, vm: str, convert: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse() -> None:
        raise ApiError(["MESSAGE_METHOD_UNKNOWN", "Async.VDI.clone_for_conversion"])

    before_step(monkeypatch, STEPS["first clone"], refuse)
    before = client.call("VM.get_record", vm)
    with pytest.raises(ApiError) as refusal:
        convert()
    assert "Finish the update" in explain(refusal.value)
    assert client.call("VM.get_record", vm) == before


@pytest.mark.nightly
@pytest.mark.parametrize("step", ["virt-v2v", "between uploads"])
def test_a_superseded_conversion_changes_nothing_more(
    client: PoolClient, vm: str, convert: Any, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    def convert_meanwhile() -> None:
        with ThreadPoolExecutor() as executor:
            executor.submit(convert).result()

    before_step(monkeypatch, STEPS[step], convert_meanwhile)
    with pytest.raises((OperationError, ApiError)):
        convert()
    assert state_of(client, vm) == CONVERTED


def test_a_hostile_guest_changes_nothing(
    own_pool: RunningPool,
    client: PoolClient,
    vm: str,
    convert: Any,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(overlays, "DATA_BYTES_MAX", 1 << 20)
    port, finish = own_pool.server.rpartition(":")[2], "report(CONVERTED, ''); sys.exit()"
    attacks = {
        "No such file": f"open('{own_pool.data}/password')",
        "refused": f"import socket; socket.create_connection(('127.0.0.1', {port}))",
        "exceeds its limits": "os.truncate(overlays[0], 2 << 20); import signal; signal.pause()",
        "File too large": "os.truncate(overlays[0], 1 << 40)",
        "prints too much": "while True: print(1000 * '[')",
        "invalid overlay": f"_set_base('rebase', overlays[0], '/etc/shadow'); {finish}",
        # Only the host notices this, after the first disk has been written.
        "incomplete": f"{WRITE}os.truncate(overlays[1], 5 << 16)",
    }
    for error, body in attacks.items():
        with pytest.raises((OperationError, ApiError), match=error):
            convert(body)
    assert state_of(client, vm) == UNCHANGED
    assert client.call("VM.get_blocked_operations", vm) == {}


def test_a_failed_read_fails_the_conversion_even_if_the_guest_ignores_it(convert: Any) -> None:
    beyond_the_end = """
import socket, struct
(disk := socket.socket(socket.AF_UNIX)).connect(request["disks"][0]["socket"])
disk.sendall(struct.pack(">I12xQI", 0x25609513, 1 << 40, 512))
disk.makefile("rb").read()
"""
    with pytest.raises(OperationError, match=r"snapshot cannot be read .*read error"):
        convert(beyond_the_end + WRITE)


def test_a_hibernated_windows_gets_advice(convert: Any) -> None:
    with pytest.raises(OperationError, match="powercfg /h off"):
        convert("raise RuntimeError('... or using Windows Hibernation or Fast Restart.')")


def test_a_conversion_that_hangs_is_ended(convert: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(overlays, "CONVERSION_TIMEOUT_S", 0.5)
    with pytest.raises(OperationError, match="exceeds its limits"):
        convert("os.close(1); os.close(2); import signal; signal.pause()")


def test_obstacles_are_reported_before_the_snapshot(
    client: PoolClient, vm: str, convert: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(overlays, "_PACKAGES", {"absent": "virt-v2v"})
    with pytest.raises(OperationError, match="apt install virt-v2v"):
        convert()
    call = client.call
    call("VM.start", vm, False, False)
    call("VM.suspend", vm)
    with pytest.raises(OperationError, match="is suspended"):
        convert()
    assert call("VM.get_snapshots", vm) == []


def test_options_are_validated_and_translated(client: PoolClient, vm: str) -> None:
    request = partial(converter_request, client, vm)
    client.call("VM.add_to_other_config", vm, "nic-names", "0=ens192 0=a/b 7=ens224")
    found = request(ConversionOptions(static_ips={"0": "192.0.2.9/24,192.0.2.1,192.0.2.53"}))
    (nic,) = found["nics"]
    assert nic["name"] == "ens192"
    assert found["static_ips"] == [f"{nic['mac']}:ip:192.0.2.9,192.0.2.1,24,192.0.2.53"]
    for options in (
        ConversionOptions(nic_names={"1": "eth1"}),
        ConversionOptions(nic_names={"0": "eth0\nMTUBytes=1"}),
        ConversionOptions(static_ips={"0": "192.0.2.9"}),
        ConversionOptions(drivers=Path("absent.iso")),
    ):
        with pytest.raises(UsageError):
            request(options)


@pytest.fixture(scope="module")
def helper_vm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        prepare_helper_vm(tmp_path_factory.mktemp("kernel"), patch)
        yield


# Shell commands that leave one or two disk images, by a part of the expected error.
LINUX = (
    "mkdir -p r/etc r/bin r/var/lib/dpkg; touch r/etc/fstab r/etc/hosts r/var/lib/dpkg/status;"
    "echo 13.0 >r/etc/debian_version; cp /bin/ls r/bin; mkfs.ext4 -qd r a.img 16M"
)
UNCONVERTIBLE = {
    "no known operating system": "truncate -s 1M a.img",
    "is encrypted: decrypt": r"printf 'LUKS\272\276\0\1' >a.img; truncate -s 8M a.img",
    "several operating systems": f"{LINUX}; mkfs.ext4 -qd r b.img 16M",
    "delete some of its files": LINUX,
}


@pytest.mark.nightly
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("helper_vm")
@pytest.mark.parametrize("error", UNCONVERTIBLE)
def test_an_unconvertible_guest_gets_advice(
    own_pool: RunningPool, client: PoolClient, tmp_path: Path, error: str
) -> None:
    subprocess.run(["sh", "-ec", UNCONVERTIBLE[error]], cwd=tmp_path, check=True)
    names = "".join(sorted(x.stem for x in tmp_path.glob("*.img")))
    (tmp_path / "vm.ovf").write_bytes(
        ovf("".join(map(disk, names, range(2), strict=False)), disks=names)
    )
    done = vmpool(own_pool, "vm", "import", str(tmp_path / "vm.ovf"), "--convert", code=1)
    assert error in " ".join(done.stderr.split())
    ref = client.call("VM.get_by_uuid", done.stdout.strip())
    assert client.call("VM.get_blocked_operations", ref) == {}
