"""With real QEMU, a VM that is off during its snapshots keeps a short chain and all its data."""

from pathlib import Path
from typing import Any, Final

from tests.e2e.sdk.devices import a_disk, an_sr, does, plugged
from tests.support.pool import RunningPool, until
from tests.support.vms import vm_record

NIGHTS: Final = 4


def has_nights(image: Path, count: int) -> bool:
    """Return whether the image has what the first `count` days wrote, and nothing later."""
    reads = [f"read -P {day} {day * 64}k 64k" for day in range(1, count)]
    reads += [f"read -P {count} {count * 64}k 128k", f"read -P 0 {(count + 2) * 64}k 1M"]
    return all(does(image, read) for read in reads)


def test_the_chain_of_a_vm_that_is_off_at_night_stays_short(
    embedded_pool: RunningPool, tmp_path: Path
) -> None:
    folder = tmp_path / "sr"
    with embedded_pool.session() as api:
        sr = an_sr(api, str(folder), "file")
        vm, disk = api.VM.create(vm_record("office")), a_disk(api, sr)
        plugged(api, vm, disk)

        def image(vdi: Any) -> Path:
            return folder / str(api.VDI.get_location(vdi))

        def wait_for_images(count: int) -> None:
            until(lambda: len(api.SR.get_VDIs(sr)) == count, what=f"the SR has {count} images")
            assert len([*folder.glob("*.qcow2")]) == count

        snapshots = []
        for day in range(1, NIGHTS + 1):
            assert does(image(disk), f"write -P {day} {day * 64}k 128k")
            api.VM.start(vm, True, False)
            api.VM.hard_shutdown(vm)
            snapshots.append(api.VDI.snapshot(disk, {}))
        *old, kept, last = snapshots
        for snapshot in old:
            api.VDI.destroy(snapshot)
        until(lambda: api.VDI.get_current_operations(disk), what="a merge has locked the disk")
        api.VM.start(vm, True, False)
        api.VM.hard_shutdown(vm)

        wait_for_images(5)
        assert has_nights(image(kept), NIGHTS - 1)
        assert has_nights(image(last), NIGHTS)

        api.pool.add_to_other_config(pool := api.pool.get_all()[0], "live-pull", "on")
        api.VM.start(vm, False, False)
        api.VDI.destroy(kept)
        api.VDI.destroy(last)
        wait_for_images(1)
        api.pool.remove_from_other_config(pool, "live-pull")
        api.VM.hard_shutdown(vm)
        assert has_nights(image(disk), NIGHTS)

        api.VM.destroy(vm)
        api.VDI.destroy(disk)
        for pbd in api.SR.get_PBDs(sr):
            api.PBD.unplug(pbd)
        api.SR.forget(sr)
