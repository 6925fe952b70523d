"""`vmpool validate` passes on stock servers."""

import json

from shared.xenapi.validation import Area, Outcome
from tests.support.servers.pool import ServerPool

VALIDATION_TIMEOUT_S = 2_400.0


def test_the_pool_passes_its_validation(disposable_pool: ServerPool) -> None:
    disposable_pool.vmpool("ha", "enable")
    report = json.loads(
        disposable_pool.vmpool("validate", "--json", timeout_s=VALIDATION_TIMEOUT_S)
    )
    passed = {each["area"] for each in report["checks"] if each["outcome"] == Outcome.PASSED}
    assert passed >= set(Area) - {Area.CLEANUP}, report
