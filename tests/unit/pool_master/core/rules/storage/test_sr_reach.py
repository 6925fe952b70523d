"""Changing how hosts reach an existing SR."""

from tests.support.facts import HOST, HOST_2, a_pool
from tests.support.spec import given
from tests.support.storage import SR, an_sr, host_succeeded, pbd_ref, record

PLACE = {"location": "/disks"}


def test_a_directory_becomes_shared_when_another_host_has_it_too() -> None:
    example = given(*a_pool(2), *an_sr(1, type="file", shared=False))
    here = record(example, "PBD", pbd_ref(1))["device_config"]
    way = {"host": HOST_2, "SR": SR, "device_config": here, "other_config": {}}
    example.when_called("PBD.create", way).then_refused("PBD_EXISTS", SR, HOST, pbd_ref(1))
    example.when_called("SR.set_shared", SR, True).then_apply()
    assert record(example, "SR", SR)["shared"] is True
    example.when_called("PBD.create", way).then_apply()
    example.when_called("SR.set_shared", SR, False).then_refused("SR_HAS_MULTIPLE_PBDS", SR)
    example.when_called("SR.set_shared", SR, True).then()


def test_sharing_that_the_sr_type_fixes_cannot_be_changed() -> None:
    example = given(*a_pool(1), *an_sr(1, type="nfs", shared=True))
    example.when_called("SR.set_shared", SR, False).then_refused("SR_OPERATION_NOT_SUPPORTED", SR)


def test_a_device_config_changes_only_while_unplugged() -> None:
    example = given(*a_pool(1), *an_sr(1, type="file"))
    pbd = pbd_ref(1)
    asked = ("PBD.set_device_config", pbd, PLACE)
    example.when_called(*asked).then_refused("INVALID_VALUE", "currently_attached", "true")
    example.skip_commands(10).when_called("PBD.unplug", pbd).then_apply()
    busy = example.when_called(*asked).refusal
    assert busy is not None
    assert busy.code == "OTHER_OPERATION_IN_PROGRESS"
    host_succeeded(example, 11).then_apply()
    example.when_called("PBD.set_device_config", pbd, {"location": "disks"}).then_refused(
        "INVALID_VALUE", "device_config:location", "disks"
    )
    example.when_called(*asked).then_apply()
    assert record(example, "PBD", pbd)["device_config"] == PLACE


def test_all_hosts_use_the_same_sr_location() -> None:
    example = given(*a_pool(2), *an_sr(1, 2, type="nfs"))
    example.skip_commands(10).when_called("PBD.unplug", pbd_ref(2)).then_apply()
    host_succeeded(example, 11, host=2).then_apply()
    example.when_called("PBD.set_device_config", pbd_ref(2), PLACE).then_refused(
        "INVALID_VALUE",
        "device_config:location",
        "/disks (all hosts need the same location: change it with `vmpool sr relocate`)",
    )
