"""Lets a machine with a clone of a member's disk replace that member.

A clone has the member's keys, but must not use them while the original may be running (I12). Its
agent and machine service therefore wait, and the systemd units do not start its nats-server and its
master, until `vmpool pool rejoin` confirms the replacement.
"""

import socket
import ssl
import time
from typing import Final

from host_agent.shell.machine import is_clone, store_identity
from shared.tls.trust import request_pool_certificate
from vmpool.machine.config.machine_files import ROOT, Identity
from vmpool.machine.config.plan import DeployError, Machine, Plan
from vmpool.machine.joining.messages import API_PORT
from vmpool.machine.joining.plan_store import PlanStore
from vmpool.machine.system.addresses import has_address_conflict
from vmpool.machine.system.services import SERVICES, has_systemd, run_and_log, unit_file

CONNECT_TIMEOUT_S: Final = 5.0


def rejoin() -> None:
    """Confirm that this machine replaces the one whose disk it has, and restart its services.

    Without systemd, only the confirmation is stored. A machine that is not a clone is treated the
    same, but without the check for the original.

    Raises:
        DeployError: the original machine still responds, or this machine is not a pool member.
    """
    plan = PlanStore().read()
    me = plan.member_by_host_key(Identity.load(ROOT).host.public)
    if me is None:
        raise DeployError("this machine's keys are revoked: it is no longer in the pool")
    if is_clone() and _is_reachable(me, plan):
        raise DeployError(
            f"{me.name} still responds at {me.address}, and this machine has a copy of its disk: "
            "power that machine off first, or run `apt-get purge vmpool` here and join under a "
            "new name"
        )
    store_identity(confirmed_s=int(time.time()))
    if has_systemd():  # Without systemd, `vmpool pool run` polls for the confirmation.
        for name in (*SERVICES, "vmpool-machine"):
            if unit_file(name).exists():
                run_and_log(["systemctl", "restart", name])


def _is_reachable(machine: Machine, plan: Plan) -> bool:
    """Return whether the machine serves its certificate, or its address answers an ARP probe."""
    context = request_pool_certificate(
        ssl.create_default_context(cadata=plan.authority.certificate)
    )
    try:
        with (
            socket.create_connection((machine.address, API_PORT), CONNECT_TIMEOUT_S) as plain,
            context.wrap_socket(plain, server_hostname=machine.address),
        ):
            return True
    except OSError:
        return has_address_conflict(machine.address)
