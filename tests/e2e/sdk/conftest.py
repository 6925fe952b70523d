"""Fixtures for the SDK tests: users, and pools that only this directory uses.

xdist gives its tests to the first worker that becomes free. With the parent directory's pools, the
tests would start with whatever that worker's earlier tests have left there.
"""

from collections.abc import Iterator
from typing import Any

import pytest

from shared.xenapi.refs import role_ref
from tests.e2e.conftest import embedded_pool, simulated_pool
from tests.e2e.sdk.users import PASSWORD
from tests.support.pool import RunningPool

__all__ = ["embedded_pool", "simulated_pool"]


@pytest.fixture
def anna(xenapi: Any) -> Iterator[str]:
    """A user who may operate VMs."""
    ref = xenapi.subject.create({"subject_identifier": "anna", "other_config": {}})
    xenapi.subject.set_password(ref, PASSWORD)
    xenapi.subject.add_to_roles(ref, role_ref("vm-operator"))
    yield ref
    if ref in xenapi.subject.get_all():
        xenapi.subject.destroy(ref)


@pytest.fixture
def operator(pool: RunningPool, xenapi: Any) -> Iterator[str]:
    """A session of a user who may start VMs, but not change their disks."""
    user = xenapi.subject.create({"subject_identifier": "olga", "other_config": {}})
    xenapi.subject.set_password(user, PASSWORD)
    xenapi.subject.add_to_roles(user, role_ref("vm-operator"))
    yield str(pool.call("session.login_with_password", "olga", PASSWORD))
    xenapi.subject.destroy(user)
