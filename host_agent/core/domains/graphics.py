"""Listen addresses of a domain's graphical consoles (VNC, and SPICE of adopted guests).

QEMU serves these consoles without a password, because the pool authorizes console access. A TCP
listener, even on loopback, is open to every local user. Consoles therefore listen on Unix sockets
in a directory that only root and QEMU's user can enter.

The host that starts a QEMU process always chooses the listener, whatever a migration source or a
saved image specifies. A guest that was adopted while running keeps its TCP listener until then.
"""

from typing import Final
from xml.etree.ElementTree import Element, SubElement, tostring

import defusedxml.ElementTree

# All other attributes and elements of <graphics> are dropped, because they may open a listener.
_KEPT_ATTRIBUTES: Final = ("type", "passwd", "passwdValidTo", "keymap", "sharePolicy")
_KEPT_ELEMENTS: Final = (
    *("audio", "clipboard", "filetransfer", "mouse"),
    *("image", "jpeg", "zlib", "playback", "streaming"),
)


def listen_on_socket(graphics: Element, path: str = "") -> None:
    """Replace the listeners of a <graphics> element with one Unix socket, in place.

    Attributes and child elements that are not known to be harmless are removed too. Without a
    `path`, libvirt creates the socket in its private directory for the domain.
    """
    graphics.attrib = {k: v for k, v in graphics.attrib.items() if k in _KEPT_ATTRIBUTES}
    graphics[:] = [child for child in graphics if child.tag in _KEPT_ELEMENTS]
    SubElement(graphics, "listen", {"type": "socket", **({"socket": path} if path else {})})


def with_graphics_sockets(xml: str, vnc_path: str = "") -> str:
    """Return the domain XML with every graphical console listening on a Unix socket.

    VNC uses the socket `vnc_path`. libvirt chooses the path if that is "", and for all other
    consoles.
    """
    domain: Element = defusedxml.ElementTree.fromstring(xml)
    for graphics in domain.iterfind("devices/graphics"):
        listen_on_socket(graphics, vnc_path if graphics.get("type") == "vnc" else "")
    return tostring(domain, encoding="unicode")


def vnc_address(domain: Element) -> str:
    """Return the socket path or HOST:PORT of a running domain's VNC server; "" if it has none."""
    graphics = domain.find("devices/graphics[@type='vnc']")
    if graphics is None:
        return ""
    if int(graphics.get("port", "-1")) > 0:
        return f"{graphics.get('listen', '127.0.0.1')}:{graphics.get('port')}"
    return graphics.get("socket", "")


def has_tcp_console(xml: str) -> bool:
    """Return whether a running domain serves a graphical or serial console on a TCP port."""
    domain: Element = defusedxml.ElementTree.fromstring(xml)
    ports = (
        int(graphics.get(name, "-1"))
        for graphics in domain.iterfind("devices/graphics")
        for name in ("port", "tlsPort", "websocket")
    )
    serial_server = domain.find("devices/*[@type='tcp']/source[@mode='bind']")
    return any(port > 0 for port in ports) or serial_server is not None
