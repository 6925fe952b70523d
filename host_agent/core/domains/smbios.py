"""Reads the SMBIOS strings of a domain that is to be adopted."""

from typing import Final, NamedTuple
from xml.etree.ElementTree import Element

from shared.xenapi.virtual_hardware import BIOS_STRING, BIOS_STRINGS

_KEYS: Final = {place: key for key, place in BIOS_STRINGS.items()}


class Smbios(NamedTuple):
    """The strings by their keys in `VM.bios_strings`, and the names of what those cannot hold."""

    strings: dict[str, str]
    unsupported: list[str]


def read_smbios(domain: Element) -> Smbios:
    """Return the system information that a domain's definition gives its guest."""
    found = Smbios({}, [x.get("type", "") for x in domain.iterfind("sysinfo[@type!='smbios']")])
    if domain.find("os/smbios[@mode='host']") is not None:
        found.unsupported.append("of its host")
    is_shown = domain.find("os/smbios[@mode='sysinfo']") is not None
    for table in domain.iterfind("sysinfo[@type='smbios']/*") if is_shown else ():
        for entry in table:
            place, text = (table.tag, entry.get("name", "entry")), entry.text or ""
            if place in _KEYS and BIOS_STRING.fullmatch(text):
                found.strings[_KEYS[place]] = text
            elif place != ("system", "uuid"):  # libvirt requires that to be the domain's UUID.
                found.unsupported.append("/".join(place))
    return found
