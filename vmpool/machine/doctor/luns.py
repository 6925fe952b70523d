"""`vmpool doctor`: checks the packages for shared LUNs, and the hosts' connections to them."""

import shutil
from collections.abc import Container, Iterator, Mapping
from typing import Any

from host_agent.shell.luns.machine_luns import ISCSI_PACKAGES, PACKAGES
from shared.storage.sr_types import type_or_default
from vmpool.machine.doctor.findings import Finding

Records = Mapping[str, Mapping[str, Any]]


def check_lun_packages(uri: str) -> Iterator[Finding]:
    """Name the missing packages for shared LUNs, if `uri` is a QEMU URI.

    They are no fault, because a pool may have no SAN. `check_luns` reports the hosts that need
    them.
    """
    needed = {**PACKAGES, **ISCSI_PACKAGES}
    missing = dict.fromkeys(package for name, package in needed.items() if not shutil.which(name))
    if missing and uri.startswith("qemu"):
        yield Finding(
            "ok",
            f"to use a SAN on this host, run `apt-get install {' '.join(missing)}`, then restart "
            "vmpool-agent",
        )


def check_luns(records: Mapping[str, Records], lost: Container[str]) -> Iterator[Finding]:
    """Report the live hosts that are not connected to a shared LUN, or have a failed path to it.

    Args:
        records: The records of the classes host, SR and PBD.
        lost: The references of the hosts that are not live.
    """
    for pbd in records["PBD"].values():
        host, sr = records["host"].get(pbd["host"]), records["SR"].get(pbd["SR"])
        if host is None or sr is None or pbd["host"] in lost:
            continue
        kind, names = type_or_default(sr["type"]), (host["name_label"], sr["name_label"])
        if kind.transport is None:
            continue
        if kind.host_capability not in host["capabilities"]:
            text = "{} lacks the packages or the version of vmpool for {}".format(*names)
            yield Finding("error", text, f"run `vmpool doctor` on {names[0]}")
        elif not pbd["currently_attached"]:
            advice = f"`vmpool sr plug {names[1]!r}` retries, and shows the cause"
            yield Finding("error", "{} is not connected to {}".format(*names), advice)
        elif failed := [name for name, is_up in pbd["paths"].items() if not is_up]:
            text = "{} has failed paths to {}: {}".format(*names, ", ".join(failed))
            yield Finding("error", text, "check their cables, switches and SAN controllers")
