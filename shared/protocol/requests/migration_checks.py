"""Pre-migration checks, in which a master asks the source and destination hosts for a dry run."""

from typing import Final

from msgspec import Struct

from shared.protocol.migration import IncomingVmPermit, MigrateDomain

# The capability of hosts that support these requests.
MIGRATION_CHECKS: Final = "migration-checks"


class DescribeGuest(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request the domain XML that the source host would send if it executed the command `migrate_command`."""

    vm_uuid: str
    incarnation: int
    migrate_command: MigrateDomain


class CheckIncomingMigration(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Ask the destination whether it would accept a guest with this domain XML. Changes nothing."""

    arrival: IncomingVmPermit
    definition: str


class MigrationCheckResponse(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The requested domain XML, or in `error` the reason why the migration would fail."""

    definition: str = ""
    error: str = ""


MigrationCheckRequest = DescribeGuest | CheckIncomingMigration
