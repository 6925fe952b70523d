"""Migration pre-checks: whether a guest could leave this host or be accepted by it."""

from collections.abc import Callable
from typing import Any

from host_agent.core.domains.migration_xml import assert_migratable_cpu, with_console
from host_agent.core.incoming_migration.calls import REFUSAL, NotAllowed
from host_agent.core.incoming_migration.definitions import validate_definition
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.libvirt.migration import destination_xml
from host_agent.shell.libvirt.settings import assert_safe_files, migration_target
from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from shared.process.threads import directories_of, in_sr_thread
from shared.protocol.requests.migration_checks import (
    CheckIncomingMigration,
    DescribeGuest,
    MigrationCheckRequest,
    MigrationCheckResponse,
)
from shared.xenapi.errors import XenApiError


class MigrationChecker:
    """Performs the masters' migration pre-checks on the source and on the destination.

    `console_of` returns the path of a VM's serial console log. It is None if the host has no
    migration proxy.
    """

    def __init__(
        self, hypervisor: LibvirtHypervisor, console_of: Callable[[str], str] | None
    ) -> None:
        self._hypervisor = hypervisor
        self._console_of = console_of

    async def check(self, request: MigrationCheckRequest) -> MigrationCheckResponse:
        """Return an outgoing guest's domain XML, or check that such an XML is acceptable here.

        An incoming XML must have valid chains of files on this host, and a migratable CPU. With a
        migration proxy, it must also match the permit. A refusal or an error is returned as
        `error`, and an empty response means that the guest is acceptable.
        """
        try:
            if isinstance(request, DescribeGuest):
                return MigrationCheckResponse(definition=await self._describe_outgoing(request))
            await in_sr_thread(
                directories_of(request.arrival.files),
                self._check_incoming,
                request,
            )
        except NotAllowed as error:
            return MigrationCheckResponse(error=f"{REFUSAL}: {error}")
        except (HypervisorUnavailable, OSError, XenApiError) as error:
            return MigrationCheckResponse(error=str(error))
        return MigrationCheckResponse()

    async def _describe_outgoing(self, request: DescribeGuest) -> str:
        target = migration_target(
            request.migrate_command, is_encrypted=False, has_proxy=self._console_of is not None
        )

        def describe(domain: Any) -> str:
            return destination_xml(domain, request.vm_uuid, target)

        return await self._hypervisor.query_domain(request.vm_uuid, request.incarnation, describe)

    def _check_incoming(self, request: CheckIncomingMigration) -> None:
        if self._console_of is not None:
            console = self._console_of(request.arrival.vm_uuid)
            definition = with_console(request.definition, console)
            validate_definition(definition, request.arrival, console)
        assert_safe_files(request.definition)
        assert_migratable_cpu(request.definition)
