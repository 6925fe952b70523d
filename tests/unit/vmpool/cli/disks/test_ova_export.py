"""What an exported OVA preserves of a VM, and what the export says about the rest."""

import tarfile
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from pool_master.shell.transfers.import_choices import ImportChoices
from pool_master.shell.transfers.ovf_installation import installation_request
from pool_master.shell.transfers.ovf_reader import read_ovf
from shared.xenapi.vm_keys import OVF_ENVIRONMENT
from tests.support.scopes import two_teams
from vmpool.cli.disks import ova


def test_an_ova_keeps_the_boot_disk_and_cpu_level_and_names_what_it_loses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ova, "receive_raw", lambda *_: None)
    monkeypatch.setattr(ova, "transfer_progress", lambda *_: memoryview(b""))
    with two_teams() as teams:
        call, terminal, client = teams.pool.call, Mock(), Mock(call=teams.pool.call)
        record = {"name_label": "a", "memory_static_max": str(256 << 20)}
        settings: dict[str, Any] = record | {"platform": {"cpu-level": "x86-64-v2"}}
        disks = [{"virtual_size": str(8 << 20), "bootable": x} for x in ("false", "true", "false")]
        nics, address = [{"network": teams.network}], {"address": "192.0.2.7/24"}
        vm = call("VM.install", "OpaqueRef:NULL", settings, disks, [], nics, {}, address)
        (last,) = (x for x in call("VM.get_VBDs", vm) if call("VBD.get_userdevice", x) == "2")
        call("VBD.set_mode", last, "RO")
        call("VBD.add_to_other_config", last, OVF_ENVIRONMENT, "")
        ova.export_ova(client, terminal, vm, tmp_path / "a.ova")
        with tarfile.open(tmp_path / "a.ova") as archive:
            (found,) = read_ovf(archive.extractfile("a.ovf").read())  # type: ignore[union-attr]
        request = installation_request(found, ImportChoices(), source="")
        copy = call("VM.install", "OpaqueRef:NULL", record, [*request.disks], [], [], {}, {})
        vbds = (call("VBD.get_record", x) for x in call("VM.get_VBDs", copy))
        assert {x["userdevice"]: x["bootable"] for x in vbds} == {"0": False, "1": True, "3": False}
        assert call("VM.get_platform", copy)["boot-flags"] == "true"
    assert found.platform["cpu-level"] == "x86-64-v2"
    notes = str(terminal.print_note.call_args_list)
    assert "192.0.2.7" in notes
    assert "OVF properties" in notes
