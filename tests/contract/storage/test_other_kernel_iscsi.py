"""Runs the LVM tests on an iSCSI LUN, under a distribution's kernel."""

import json
import shlex
import sys
from pathlib import Path

from tests.contract.storage.other_kernel import FOLDER, MARKS, SECONDS_MAX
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
