"""The programs and libraries that use a pool through its API, and the simulator.

These are the `vmpool` command, the machine service, the validation, the importer, the backup
engines, the OpenTofu provider and the API client. The public Python interfaces are `vmpool.events`,
for event consumers (docs/design/monitoring.md#consumers), and `vmpool.testing`, for users' failover
tests.
"""

from vmpool.name_collisions import assert_own_package

assert_own_package("shared")
