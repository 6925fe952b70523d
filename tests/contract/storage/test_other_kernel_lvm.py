"""Runs the LVM tests under a distribution's kernel, which has a device mapper and iSCSI."""

import json
import shlex
import sys
from pathlib import Path

import pytest

from tests.contract.storage.other_kernel import FOLDER, MARKS, SECONDS_MAX, assert_pass_under_linux
from tests.support.linux import san as lab
from tests.support.volume_groups import LUN_VARIABLE

pytestmark = MARKS


def test_the_lvm_driver_on_an_iscsi_lun_with_two_paths(tmp_path: Path) -> None:
    config = {
        "target": ",".join(lab.PORTALS),
        "targetIQN": lab.TARGET_IQN,
        "SCSIid": lab.scsi_id(0),
        "chapuser": lab.CHAP_USER,
        "chappassword": lab.CHAP_PASSWORD,
    }
    variable = f"{LUN_VARIABLE}={shlex.quote(json.dumps(config))}"
    tests = "-m pytest -p no:cacheprovider -o timeout=3600 test_lvm.py -m nightly -k iSCSI"
    with lab.running_san(tmp_path, hosts=1) as san:
        script = f"cd {FOLDER} && {variable} {sys.executable} {tests}"
        assert " passed" in san.hosts[0].check(script, timeout_s=SECONDS_MAX)


@pytest.mark.parametrize(
    "tests",
    [
        "test_lvm.py -m nightly -k 'local and group'",
        "test_lvm.py test_lvm_runbook.py -m nightly -k 'runbook or shared and group'",
    ],
)
def test_the_lvm_driver_on_a_loop_device(tests: str) -> None:
    assert_pass_under_linux("loop dm-mod", tests, cpu=1)
