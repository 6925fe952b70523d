"""Erases the disks of all nats-servers, and starts VMs after the recovery."""

import shutil
from typing import Any

import XenAPI

from tests.support.cluster import RunningCluster


def starts(xenapi: Any, vm: str, host: str) -> bool:
    try:
        xenapi.VM.start_on(vm, host, False, False)
    except XenAPI.Failure as error:
        if error.details[0] != "HOST_NOT_LIVE":
            raise
        return False
    return True


def servers_of(cluster: RunningCluster) -> list[str]:
    return [name for name in cluster.parts if name.startswith("nats")]


def wipe_servers(cluster: RunningCluster) -> None:
    servers = servers_of(cluster)
    for name in servers:
        cluster.parts[name].kill()
        shutil.rmtree(cluster.state(name))
    for name in servers:
        cluster.parts[name].start()
