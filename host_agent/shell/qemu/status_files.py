"""Reads the files in which libvirt saves the state of each running QEMU domain.

libvirt rewrites a domain's file after each change. Reading it never waits for libvirt or QEMU.
"""

from contextlib import suppress
from typing import Final
from xml.etree.ElementTree import ParseError, tostring

import defusedxml.ElementTree

from host_agent.shell.qemu.pid_files import run_directory

SUFFIX: Final = ".xml"


def read_saved_xml(uri: str, name: str = "") -> dict[str, str]:
    """Return the XML of the running domain `name`, or of all, by UUID.

    A domain is omitted if its file cannot be read. The XML has private elements, so it must never
    be passed back to libvirt.
    """
    directory, found = run_directory(uri), {}
    for path in [directory / f"{name}{SUFFIX}"] if name else directory.glob(f"*{SUFFIX}"):
        with suppress(OSError, ParseError):
            for domain in defusedxml.ElementTree.fromstring(path.read_bytes()).iterfind("domain"):
                found[domain.findtext("uuid", "")] = tostring(domain, encoding="unicode")
    return found
