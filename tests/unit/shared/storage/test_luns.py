"""The address of a LUN cannot inject settings or options, and a LUN with data is protected."""

from typing import Any, Final

import pytest
from msgspec.structs import replace

from shared.storage.luns import (
    Lun,
    LunAddress,
    LunContent,
    LunError,
    Reservation,
    check_new_lun,
    lun_address,
)
from shared.xenapi.errors import InvalidValue

LUN: Final = Lun(scsi_id="3600a", size=1 << 30, content=LunContent.VMFS, description="VMFS")


def test_portals_get_the_default_port() -> None:
    config = {"target": "san, 192.0.2.1:3261,2001:db8::1,san", "port": "860", "targetIQN": "*"}
    assert lun_address(config) == LunAddress(
        portals=("san:860", "192.0.2.1:3261", "[2001:db8::1]:860"), targets=("*",)
    )


@pytest.mark.parametrize(
    ("key", "value"),
    [
        *(("target", "--login"), ("target", "san:70000"), ("port", "0"), ("port", "٣")),
        *(("target", ",".join(f"san{n}" for n in range(17))), ("multihomelist", "a b")),
        *(("targetIQN", "../iqn"), ("SCSIid", '36" }'), ("SCSIid", "../36")),
        *(("chapuser", "a\nnode.startup = automatic"), ("chappassword", "hidden\n")),
    ],
)
def test_a_malformed_value_is_refused(key: str, value: str) -> None:
    with pytest.raises(InvalidValue, match=key) as refusal:
        lun_address({key: value})
    assert "hidden" not in str(refusal.value)


def test_data_is_erased_only_if_the_luns_own_id_is_given() -> None:
    check_new_lun(LUN, {"erase": LUN.scsi_id})
    for config in ({}, {"erase": "true"}, {"erase": "3600b"}):
        with pytest.raises(LunError, match="holds VMFS"):
            check_new_lun(LUN, config)


@pytest.mark.parametrize(
    "change",
    [
        {"is_in_use": True},
        {"reservation": Reservation(keys=(1, 2))},
        {"content": LunContent.UNREADABLE},
    ],
)
def test_a_lun_that_others_may_use_is_never_erased(change: dict[str, Any]) -> None:
    with pytest.raises(LunError):
        check_new_lun(replace(LUN, **change), {"erase": LUN.scsi_id}, own_keys=(1,))
