"""Service key pairs for test machines."""

from msgspec.structs import replace

from vmpool.machine.config.machine_files import Identity
from vmpool.machine.config.plan import Machine, Plan, with_machine
from vmpool.machine.config.service_keys import ServiceKeys, issue_keys, new_keys


def signed_keys(plan: Plan, machine: Machine, identity: Identity) -> ServiceKeys:
    """Return new key pairs for a machine's services, without recording them in the plan."""
    return issue_keys(plan, machine, new_keys(identity.tls))[1]


def with_certificate(plan: Plan, machine: Machine, serial: int) -> Plan:
    """Return the plan with one more serial number, which is revoked with the machine."""
    return with_machine(plan, replace(machine, serials=[*machine.serials, serial]))
