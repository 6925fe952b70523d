"""`vmpool doctor`: detects guest consoles that other local users can connect to."""

from collections.abc import Iterable, Iterator
from typing import Final

import defusedxml.ElementTree

from host_agent.core.domains.graphics import has_tcp_console
from host_agent.shell.qemu.status_files import read_saved_xml
from shared.process.programs import program_output
from vmpool.machine.doctor.findings import Finding

COMMAND_TIMEOUT_S: Final = 20.0


def check_consoles(uri: str) -> Iterator[Finding]:
    """Report the running guests of a libvirt URI that have a console on TCP.

    Yields at most one finding, which names them all. URIs of drivers other than QEMU are skipped.
    """
    if not uri.startswith("qemu"):
        return

    def virsh(*arguments: str) -> str:
        return program_output(("virsh", "--connect", uri, *arguments), timeout_s=COMMAND_TIMEOUT_S)

    # Since libvirt 11, `dumpxml` waits for a QEMU that hangs.
    uuids, saved = virsh("list", "--uuid").split(), read_saved_xml(uri)
    yield from assess_tcp_consoles(saved.get(x) or virsh("dumpxml", x).strip() for x in uuids)


def assess_tcp_consoles(definitions: Iterable[str]) -> Iterator[Finding]:
    """Report the guests whose domain XML has a TCP console.

    Empty definitions, from guests that have just stopped, are skipped.
    """
    names = sorted(_name_of(xml) for xml in definitions if xml and has_tcp_console(xml))
    if names:
        yield Finding(
            "warning",
            f"local users can connect to the TCP consoles of these guests: {', '.join(names)}",
            "migrate each VM to an updated host, suspend and resume it, or stop and start it",
        )


def _name_of(xml: str) -> str:
    domain = defusedxml.ElementTree.fromstring(xml)
    return str(domain.findtext("title") or domain.findtext("name", ""))
