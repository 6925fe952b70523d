"""Graphical consoles listen on Unix sockets, wherever their definition comes from."""

import socket
from pathlib import Path
from typing import Final

import defusedxml.ElementTree
import pytest

from host_agent.core.domains.graphics import with_graphics_sockets
from host_agent.core.domains.xml import read_consoles
from host_agent.core.incoming_migration.calls import NotAllowed, Procedure, read_call
from host_agent.core.incoming_migration.definitions import validate_definition, with_local_consoles
from host_agent.shell.qemu.consoles import LocalConsoles
from shared.protocol.messages import DomainObservation, DomainState
from shared.xenapi.enums import ConsoleProtocol
from tests.support.http import short_directory
from tests.support.lab.libvirt_calls import migration_call
from tests.unit.host_agent.core.incoming_migration.arrivals import ARRIVAL, CONSOLE, DRIVER, VM, XML
from vmpool.machine.doctor.consoles import assess_tcp_consoles

TCP: Final = (
    "<graphics type='vnc' port='5900' listen='127.0.0.1'><listen type='address' address='127.0.0.1'/></graphics>",
    "<graphics type='vnc' port='-1' websocket='5700' listen='0.0.0.0'/>",
    "<graphics type='spice' tlsPort='5901'><channel name='main' mode='secure'/></graphics>",
)
SOCKETS: Final = (
    "<graphics type='vnc' socket='/etc/cron.d/x'/>",
    "<graphics type='vnc'><listen type='socket' socket='/run/libvirt/libvirt-sock'/></graphics>",
    "<graphics type='vnc'><listen type='socket' socket='relative'/></graphics>",
)


def with_device(device: str) -> str:
    start, end = XML.index("<graphics"), XML.index("</graphics>") + len("</graphics>")
    return XML[:start] + device + XML[end:]


@pytest.mark.parametrize("graphics", [*TCP, *SOCKETS])
def test_the_destination_of_a_migration_chooses_the_listener(graphics: str) -> None:
    data = migration_call(Procedure.PREPARE, {"destination_xml": with_device(graphics)})

    passed = read_call(with_local_consoles(data, read_call(data, DRIVER), CONSOLE), DRIVER)

    ((_, xml),) = passed.texts
    (found,) = defusedxml.ElementTree.fromstring(xml).iterfind("devices/graphics")
    assert [*found.attrib] == ["type"]
    assert [(child.tag, child.attrib) for child in found] == [("listen", {"type": "socket"})]
    validate_definition(xml, ARRIVAL, CONSOLE)


@pytest.mark.parametrize("graphics", SOCKETS)
def test_a_definition_from_another_host_cannot_name_a_socket(graphics: str) -> None:
    with pytest.raises(NotAllowed):
        validate_definition(with_device(graphics), ARRIVAL, CONSOLE)


@pytest.mark.parametrize("graphics", SOCKETS)
def test_a_definition_that_leaves_the_host_names_no_socket_path(graphics: str) -> None:
    xml = with_graphics_sockets(with_device(graphics))

    assert "socket=" not in xml
    assert '<listen type="socket" />' in xml
    validate_definition(xml, ARRIVAL, CONSOLE)


def test_doctor_names_the_guests_with_a_console_on_tcp() -> None:
    serial = "<serial type='tcp'><source mode='bind' host='127.0.0.1' service='2445'/></serial>"
    devices = dict(zip("abcdefg", (*TCP, serial, *SOCKETS), strict=True))
    definitions = [
        f"<domain><name>x</name><title>{name}</title><devices>{device}</devices></domain>"
        for name, device in devices.items()
    ]

    (finding,) = assess_tcp_consoles([*definitions, ""])

    assert finding.text.endswith(": a, b, c, d")
    assert [*assess_tcp_consoles(definitions[4:])] == []


async def test_the_agent_does_not_follow_a_symlink_in_place_of_the_vnc_socket() -> None:
    def seen(path: Path) -> DomainObservation:
        rfb = read_consoles(with_device(f"<graphics type='vnc' socket='{path}'/>")).rfb
        return DomainObservation(
            vm_uuid=VM, incarnation=1, state=DomainState.RUNNING, console_rfb=rfb
        )

    with short_directory() as folder, socket.socket(socket.AF_UNIX) as server:
        server.bind(str(folder / "real"))
        server.listen()
        (folder / "link").symlink_to(folder / "real")

        (await LocalConsoles().open(seen(folder / "real"), ConsoleProtocol.RFB)).close()
        with pytest.raises(ConnectionRefusedError, match="is not a socket"):
            await LocalConsoles().open(seen(folder / "link"), ConsoleProtocol.RFB)
