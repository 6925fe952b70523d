"""A script cannot switch the pool from a working SR to its copy without --yes."""

import shutil
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from shared.storage.drivers.directory import mount_point_of, share_config
from vmpool.cli.pool import storage
from vmpool.client.errors import OperationError
from vmpool.machine.config.plan import DeployError
from vmpool.machine.joining import membership
from vmpool.machine.system import storage as shares


@pytest.mark.parametrize("is_share", [False, True])
def test_a_relocation_needs_a_confirmation_while_the_old_location_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_share: bool
) -> None:
    old, new, relocated = tmp_path / "old", tmp_path / "new", list[str]()
    (old / "storage").mkdir(parents=True)
    (old / "storage/.vmpool-sr").write_text("uuid\n")
    shutil.copytree(old, new)
    on_share = share_config("nas:/old", f"{mount_point_of('nas:/old')}/storage")
    answers = {
        "SR.get_all_records": {
            "sr": {"uuid": "uuid", "PBDs": ["pbd"], "name_label": "VMs", "type": "nfs"}
        },
        "PBD.get_device_config": on_share if is_share else {"location": f"{old}/storage"},
    }

    def mounted(location: str) -> Any:
        if location == "nas:/old" and not old.exists():
            raise DeployError("no route to host")
        return nullcontext(old if location == "nas:/old" else Path(location))

    client, plan = Mock(call=lambda x, *_: answers[x]), Mock(share="", shared_directory=str(new))
    monkeypatch.setattr(shares, "_mounted", mounted)
    monkeypatch.setattr(membership, "prepare_storage_change", lambda *_, **__: plan)
    monkeypatch.setattr(storage, "as_root", nullcontext)
    monkeypatch.setattr(storage, "pool_session", lambda _: nullcontext(client))
    monkeypatch.setattr(storage, "relocate_sr", lambda *x, **_: relocated.append(x[-1]))

    with pytest.raises(OperationError, match=r"still available.*--yes"):
        storage.storage(Mock(), str(new))
    assert not relocated
    storage.storage(Mock(), str(new), yes=True)
    shutil.rmtree(old)
    storage.storage(Mock(), str(new))
    assert relocated == ["sr", "sr"]
