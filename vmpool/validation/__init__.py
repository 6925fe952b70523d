"""The checks of `vmpool validate`, which test a pool with real operations.

The job worker calls `run_validation_job` (job.py), which cleans up before and after the checks
(cleanup.py). `validate` (run.py) plans the checks (plan.py), and the `Runner` (runner.py) executes
them with time limits. The checks control a small guest through its text console (guest.py).

See docs/design/installation.md#validation.
"""

from vmpool.name_collisions import assert_own_package

assert_own_package("deploy")
