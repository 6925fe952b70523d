"""The records from which a backup is restored."""

from vmpool.backup.restore.vm import _build_import_records
from vmpool.backup.store.description import Backup


def test_a_chosen_network_is_not_mapped_to_a_network_that_stands_for_it() -> None:
    backup = Backup(
        vm="uuid",
        name="web",
        made="2026-01-01T00-00-00Z",
        record={},
        vifs=({"network": "OpaqueRef:dmz"},),
        networks={"OpaqueRef:dmz": {"name_label": "dmz"}},
    )
    *_, vifs, mapped = _build_import_records(backup, "web", network="OpaqueRef:dmz", disks={})
    assert (vifs, mapped) == ([{"network": "OpaqueRef:dmz"}], {})
