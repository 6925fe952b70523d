"""Checks that every protected VM of your pool is back within its RTO after a power failure.

Save the pool's state with `vmpool log savepoint pool.savepoint`, and run `pytest THIS_FILE`.
"""

from hypothesis import given
from hypothesis import strategies as st

from vmpool.testing import SimulatedPool, failover_settings, pool_fixture, power_failures

pool = pool_fixture("pool.savepoint")


@failover_settings
@given(data=st.data())
def test_protected_vms_meet_their_rto(pool: SimulatedPool, data: st.DataObject) -> None:
    """Fail as many machines as the pool is configured to tolerate."""
    failures = data.draw(power_failures(pool))
    pool.simulate(*failures).assert_within_rto(default_s=300)
