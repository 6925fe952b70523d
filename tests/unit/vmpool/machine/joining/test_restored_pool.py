"""The recovery key reaches all masters, and one master's backup suffices for a new one."""

import tarfile
from io import BytesIO

import msgspec
import pytest
from msgspec.structs import replace

from vmpool.machine.config.machine_files import ETC
from vmpool.machine.config.plan import (
    DeployError,
    Machine,
    Plan,
    admit,
    merge,
    new_plan,
    revoke,
    view_of,
)
from vmpool.machine.joining.restored_pool import read_saved_pool, without_masters


def five_machines() -> Plan:
    plan = new_plan("lab", 3)
    for n in range(1, 6):
        plan = admit(plan, Machine(name=f"n{n}", address=f"10.0.0.{n}", serials=[n]))
    return plan


def archive_of(files: dict[str, bytes]) -> tarfile.TarFile:
    with tarfile.open(fileobj=(buffer := BytesIO()), mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(f"files/{name}")
            entry.size = len(content)
            archive.addfile(entry, BytesIO(content))
    return tarfile.open(fileobj=BytesIO(buffer.getvalue()))


def test_the_latest_recovery_key_reaches_the_masters_and_no_host() -> None:
    plan = five_machines()
    first = replace(plan, recovery_key=plan.recovery_key.successor())
    second = replace(plan, recovery_key=first.recovery_key.successor())
    for other in (plan, first):
        keys = {merge(other, second).recovery_key, merge(second, other).recovery_key}
        assert keys == {second.recovery_key}
    secret = second.recovery_key.secret.encode()
    views = [secret in msgspec.json.encode(view_of(second, x)) for x in plan.machines]
    assert views == [True, True, True, False, False]


def test_a_restored_pool_makes_no_lost_host_a_master() -> None:
    plan = admit(without_masters(five_machines()), Machine(name="n1", address="10.0.0.1"))
    assert [x.name for x in plan.members] == ["n4", "n5", "n1"]
    plan = revoke(plan, plan.members[0])
    assert ([x.name for x in plan.master_machines], plan.replicas) == (["n1"], 1)


def test_the_configuration_of_the_pool_is_read_without_that_of_the_machine() -> None:
    files = {
        "etc/vmpool/plan.json": msgspec.json.encode(five_machines()),
        "etc/vmpool/master.toml": b'name = "n2"\nfence_file = "/srv/fence.toml"\nuser = "root"\n',
        "etc/vmpool/tokens.json": b"{}",
        "etc/vmpool/../passwd": b"",
        "srv/fence.toml": b"devices",
    }
    with archive_of(files) as archive:
        saved = read_saved_pool(archive)
    moved = ETC / "fence_file/fence.toml"
    assert saved.settings == {"fence_file": f"/{moved}", "user": "root"}
    assert (saved.files[moved], {*saved.files}) == (b"devices", {moved, ETC / "master.toml"})
    with archive_of({}) as archive, pytest.raises(DeployError, match="--config"):
        read_saved_pool(archive)
