"""A script cannot switch the pool from an SR to its copy without --yes."""

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from vmpool.cli.pool import storage
from vmpool.client.errors import OperationError
from vmpool.machine.joining import membership


def test_a_relocation_needs_a_confirmation_even_if_the_old_location_is_unavailable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new, relocated = tmp_path / "old", tmp_path / "new", list[str]()
    (new / "storage").mkdir(parents=True)
    (new / "storage/.vmpool-sr").write_text("uuid\n")
    answers = {
        "SR.get_all_records": {
            "sr": {"uuid": "uuid", "PBDs": ["pbd"], "name_label": "VMs", "type": "nfs"}
        },
        "PBD.get_device_config": {"location": f"{old}/storage"},
    }
    client, plan = Mock(call=lambda x, *_: answers[x]), Mock(share="", shared_directory=str(new))
    monkeypatch.setattr(membership, "prepare_storage_change", lambda *_, **__: plan)
    monkeypatch.setattr(storage, "as_root", nullcontext)
    monkeypatch.setattr(storage, "pool_session", lambda _: nullcontext(client))
    monkeypatch.setattr(storage, "relocate_sr", lambda *x, **_: relocated.append(x[-1]))

    with pytest.raises(OperationError, match=r"will be relocated.*--yes"):
        storage.storage(Mock(), str(new))
    assert not relocated
    storage.storage(Mock(), str(new), yes=True)
    assert relocated == ["sr"]
