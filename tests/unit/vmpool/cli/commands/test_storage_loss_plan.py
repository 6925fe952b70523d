"""`vmpool ha plan` shows the response to a storage loss, and the VMs that get only an alert."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from shared.xenapi.refs import SrRef, derive_ref
from tests.support.storage import an_sr
from tests.unit.pool_master.core.ha.restarts import guest
from tests.unit.pool_master.core.recovery.storage_losses import a_san_pool, disk
from vmpool.cli.commands import ha
from vmpool.client.output.render import Terminal


def shown(capsys: pytest.CaptureFixture[str], other_config: dict[str, str]) -> str:
    nfs, names = SrRef(derive_ref("nfs", "SR")), [f"web{number}" for number in range(7)]
    guests = (x for name in names for x in (*guest(name, name_label=name), *disk(name, nfs)))
    example = a_san_pool(*an_sr(1, 2, sr=nfs), *guests)

    def call(method: str, *arguments: Any) -> Any:
        if method != "event.get_tables":
            return example.answer(method)
        assert arguments == ({"vm": ["name_label"]},)
        labels = [vm.config.name_label for vm in example.guests.values()]
        return {"tables": {"vm": {"ref": [*example.guests], "name_label": labels}}}

    found = ha._storage_loss(
        cast("Any", SimpleNamespace(call=call)), {"other_config": other_config}
    )
    ha._print_storage_loss(Terminal(is_json=False), found)
    return " ".join(capsys.readouterr().out.split())


def test_the_vms_without_a_restart_are_grouped_by_reason(
    capsys: pytest.CaptureFixture[str],
) -> None:
    text = shown(capsys, {})
    assert "restart elsewhere after 300 s." in text
    assert "Only an alert for web0, web1, web2, web3, web4 and 2 more: pending writes" in text


def test_no_vm_is_listed_if_all_get_only_an_alert(capsys: pytest.CaptureFixture[str]) -> None:
    text = shown(capsys, {"ha-storage-loss": "alert"})
    assert text.endswith("get only an alert (ha-storage-loss=alert).")
