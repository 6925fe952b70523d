"""The commands that move or lose local disks first say so, and change nothing until confirmed."""

from pathlib import Path

import pytest

from tests.support.cli import vmpool
from tests.support.pool import running_pool, until

pytestmark = pytest.mark.nats


def test_copies_and_losses_are_named_before_anything_changes(tmp_path: Path) -> None:
    with running_pool(tmp_path / "pool", hosts=2) as pool, pool.session() as api:
        hosts = {x["name_label"]: ref for ref, x in api.host.get_all_records().items()}
        for name, host in hosts.items():
            config = {"location": str(tmp_path / name)}
            api.SR.create(host, config, "0", f"of-{name}", "", "file", "", False, {})
        for name in ("web", "old"):
            vmpool(pool, "vm", "create", name, "--disk", "8MiB", "--sr", "of-host1")
        vmpool(pool, "vm", "snapshot", "old", "monday")
        vmpool(pool, "vm", "start", "web")
        machines = {api.host.get_uuid(hosts["host1"]): {"name": "host1", "needed": ""}}
        api.pool.set_machines(api.pool.get_all()[0], machines)

        def refused(*words: str) -> str:
            return " ".join(vmpool(pool, *words, code={1, 2}).stderr.split())

        # The advice for a disk that two VMs share must work.
        (disk,) = (api.VBD.get_VDI(x) for x in api.VM.get_VBDs(*api.VM.get_by_name_label("old")))
        vmpool(pool, "vm", "create", "twin")
        vmpool(pool, "vm", "add-disk", "twin", "--vdi", api.VDI.get_uuid(disk))
        text = refused("host", "remove", "host1")
        assert "the VM old shares the local disk" in text
        vmpool(pool, *text.partition("`vmpool ")[2].partition("`")[0].split())

        for verb in ("evacuate", "reboot", "shutdown", "remove"):
            text = refused("host", verb, "host1")
            assert all(x in text for x in ("the VM web", "to host2", "will be copied", "--yes"))
            assert ("the VM old" in text) == (verb == "remove")
        lost = "disks of the VM old disks of the snapshot monday of old"
        assert f"will lose: {lost}" in refused("host", "remove", "host1", "--abandon-disks")
        assert "will be copied" in vmpool(pool, "host", "evacuate", "host1", "--check").stdout
        assert api.host.get_enabled(hosts["host1"])

        vmpool(pool, "host", "evacuate", "host1", "--yes")
        assert api.VM.get_resident_on(*api.VM.get_by_name_label("web")) == hosts["host2"]
        assert lost in refused("sr", "forget", "of-host1")
        vmpool(pool, "host", "evacuate", "host1", "--all", "--yes")
        (sr,) = api.SR.get_by_name_label("of-host1")
        until(lambda: not api.SR.get_VDIs(sr), what="the old images are deleted")
        vmpool(pool, "sr", "forget", "of-host1")
