"""Runs the LVM tests on an iSCSI LUN, under a distribution's kernel."""

import json
import shlex
import sys
from pathlib import Path
from typing import Final

from tests.contract.storage.other_kernel import FOLDER, MARKS, SECONDS_MAX
from tests.support.linux import san as lab
from tests.support.volume_groups import LUN_VARIABLE

pytestmark = MARKS
# Parts of the names of tests that do not depend on the LUN, where a test takes about a minute.
# They run on a local group of real LVM, and on a shared group of loop devices.
NOT_ON_ISCSI: Final = (
    *("measured_space", "reports_its_progress", "interrupted_resize"),
    *("snapshot_occupies", "snapshot_that_does_not_fit", "from_files_to_reused_volumes"),
    *("is_exported", "read_over_nbd", "(running_guest and qcow2)"),
)


def test_the_lvm_driver_on_an_iscsi_lun_with_two_paths(tmp_path: Path) -> None:
    config = {
        "target": ",".join(lab.PORTALS),
        "targetIQN": lab.TARGET_IQN,
        "SCSIid": lab.scsi_id(0),
        "chapuser": lab.CHAP_USER,
        "chappassword": lab.CHAP_PASSWORD,
    }
    variable = f"{LUN_VARIABLE}={shlex.quote(json.dumps(config))}"
    cases = shlex.quote(" and not ".join(("iSCSI", *NOT_ON_ISCSI)))
    tests = f"-m pytest -p no:cacheprovider -o timeout=3600 test_lvm.py -m nightly -k {cases}"
    with lab.running_san(tmp_path, hosts=1) as san:
        script = f"cd {FOLDER} && {variable} {sys.executable} {tests}"
        assert " passed" in san.hosts[0].check(script, timeout_s=SECONDS_MAX)
