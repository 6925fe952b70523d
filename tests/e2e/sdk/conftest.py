"""This directory has pools of its own.

xdist gives its tests to the first worker that becomes free. With the parent directory's pools, the
tests would start with whatever that worker's earlier tests have left there.
"""

from tests.e2e.conftest import embedded_pool, simulated_pool

__all__ = ["embedded_pool", "simulated_pool"]
