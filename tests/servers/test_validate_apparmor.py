"""`vmpool validate` finds a live merge that AppArmor denies.

See docs/design/storage.md#apparmor.
"""

from contextlib import suppress
from typing import Final

import msgspec
import pytest

from deploy.lab.preflight import LabFailed
from shared.xenapi.validation import Outcome, Report
from tests.support.pool import until
from tests.support.servers.pool import OPERATION_TIMEOUT_S, ServerPool
from vmpool.client.errors import ApiError

VALIDATION_TIMEOUT_S: Final = 2_400.0
# Redefines the function that allows a commit to write to the backing images.
REVERT_FIX: Final = """
cd /opt/vmpool/.venv/lib/python3*/site-packages
echo 'def allow_commit(*_): pass' >>host_agent/shell/libvirt/apparmor.py
systemctl restart vmpool-agent
"""


def test_the_merge_fails_without_the_apparmor_rules_for_commits(
    disposable_pool: ServerPool,
) -> None:
    pool, server = disposable_pool, disposable_pool.servers[0]
    (host,) = pool.call("host.get_by_name_label", server.name)
    (record,) = pool.call("pool.get_all_records").values()
    sr = pool.call("SR.get_uuid", record["default_SR"])
    server.run(REVERT_FIX)

    def has_restarted() -> bool:
        with suppress(ApiError):
            pool.call("host.read_storage_heartbeat", host, host)  # Only the agent can respond.
            return not pool.call("host.get_is_unresponsive", host)
        return False

    until(has_restarted, what="the agent has restarted", timeout_s=OPERATION_TIMEOUT_S)
    pool.wait_until_ready()
    with pytest.raises(LabFailed):
        pool.vmpool("validate", "--host", server.name, "--sr", sr, timeout_s=VALIDATION_TIMEOUT_S)

    report = msgspec.json.decode(pool.call("pool.get_validation"), type=Report)
    (failure,) = (row for row in report.checks if row.outcome is Outcome.FAILED)
    assert failure.check == "merge"
    assert "Permission denied" in failure.reason
