"""Checks that the LVM driver must pass on both real and simulated volume groups."""

import pytest

from shared.images.control import Cancelled, CommandControl
from shared.xenapi.errors import SrFull, SrNotEmpty, SrOperationNotSupported, VdiInUse, VdiMissing
from tests.contract.storage.srs import calm, new_name
from tests.support.volume_groups import MIB, GroupHost


async def check_idempotence(host: GroupHost, image_format: str) -> None:
    storage, sr, spec = host.storage, host.sr, host.spec(image_format)
    await storage.attach(sr, is_new=True)
    first = await storage.create_disks((spec,), calm())
    await host.io(spec.name, "write -P 5 0 64k")
    assert await storage.create_disks((spec,), calm()) == first
    for _ in range(2):
        seen = await storage.resize(sr, spec.name, image_format=image_format, size=32 * MIB)
        assert [(x.virtual_size, x.format) for x in seen.disks] == [(32 * MIB, image_format)]
    await storage.detach(sr, is_final=False)
    await storage.attach(sr, is_new=False)
    assert [x.virtual_size for x in (await storage.scan(sr)).disks] == [32 * MIB]
    await host.io(spec.name, "read -P 5 0 64k", "write -P 6 0 32M")
    with pytest.raises(SrNotEmpty):
        await storage.detach(sr, is_final=True)
    for _ in range(2):
        await storage.delete(sr, spec.name)
    assert await host.sizes() == {}


async def check_snapshot_size(host: GroupHost) -> None:
    base = await host.create(size=64 * MIB)
    await host.io(base, "write -P 7 60M 1M")
    disk = host.spec(size=64 * MIB, base=base, replaces_base=True)
    snapshot = host.spec(size=64 * MIB, base=base, is_read_only=True)

    seen = await host.storage.create_disks((disk, snapshot), calm())

    assert await host.sizes() == {base: 4, disk.name: 68, snapshot.name: 4}
    assert {x.location: x.backing for x in seen.disks} == {
        base: "",
        disk.name: base,
        snapshot.name: base,
    }
    await host.io(disk.name, "read -P 7 60M 1M", "write -P 9 0 64M")
    await host.io(snapshot.name, "read -P 7 60M 1M", "read -P 0 0 60M")
    # The pool may never record the overlay, and then the disk is its old image again.
    await host.io(base, "write -P 8 0 64M")


async def check_snapshot_without_space(host: GroupHost) -> None:
    free = (await host.groups.read(host.sr)).free
    size = free * 2 // 3
    base = await host.create(size=size - size % MIB)
    before = await host.sizes()
    specs = (
        host.spec(size=size - size % MIB, base=base, is_read_only=True),
        host.spec(size=size - size % MIB, base=base, replaces_base=True),
    )
    with pytest.raises(SrFull) as refused:
        await host.storage.create_disks(specs, calm())
    needed, available = map(int, refused.value.parameters)
    assert (needed, available) == ((before[base] + 4) * MIB, free - before[base] * MIB)
    assert await host.sizes() == before


async def check_cleanup_after_failure(host: GroupHost) -> None:
    source, missing = await host.create(), new_name()
    for bad in (host.spec(source=missing), host.spec(base=missing)):
        with pytest.raises(VdiMissing) as refused:
            await host.storage.create_disks((host.spec(source=source), bad), calm())
        assert refused.value.parameters == (host.sr.sr_uuid, missing)
    shares = [0.0]
    control = CommandControl(shares.append, lambda: shares[-1] > 0.4)
    with pytest.raises(Cancelled):
        await host.storage.create_disks((host.spec("raw"), host.spec("raw")), control)
    with pytest.raises(SrOperationNotSupported):
        await host.storage.reserve(host.sr, missing)
    assert list(await host.sizes()) == [source]


async def check_volume_in_use_elsewhere(host: GroupHost) -> None:
    name = await host.create()
    await host.io(name, "write -P 7 0 1M")
    host.coordinator.used_elsewhere.add(name)
    await host.storage.shrink(host.sr, name)
    with pytest.raises(VdiInUse):
        await host.storage.delete(host.sr, name)
    with pytest.raises(VdiInUse):
        await host.storage.resize(host.sr, name, image_format="qcow2", size=32 * MIB)
    assert await host.sizes() == {name: 20}
    await host.io(name, "read -P 7 0 1M")
