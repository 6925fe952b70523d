"""The OVF environment, from which an appliance reads its properties (DMTF DSP0243, section 11).

The document is on an ISO image. The pool keeps that image on a read-only disk of the VM, so it is
copied, backed up and deleted with the VM, and only the VM's users can read its passwords. Guests
look for it only in CD drives, so the disk appears as one (`Vbd.appears_as_cd`).
"""

import re
from collections.abc import Mapping
from typing import Final
from xml.sax.saxutils import quoteattr

from shared.xenapi.errors import InvalidValue

ENVIRONMENT_FIELD: Final = "OVF_properties"
ENVIRONMENT_FILE: Final = "ovf-env.xml"
# VMware's label, by which cloud-init recognizes the CD.
ENVIRONMENT_LABEL: Final = "OVF ENV"
ENVIRONMENT_DISK_BYTES: Final = 1 << 20
PROPERTIES_MAX: Final = 1_000
# The rest of the disk is for the file system.
_DOCUMENT_BYTES_MAX: Final = ENVIRONMENT_DISK_BYTES // 2
_NOT_XML: Final = re.compile("[\0-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")
_DOCUMENT: Final = """\
<?xml version="1.0" encoding="UTF-8"?>
<Environment xmlns="http://schemas.dmtf.org/ovf/environment/1"
    xmlns:oe="http://schemas.dmtf.org/ovf/environment/1" oe:id="">
  <PlatformSection>
    <Kind>vmpool</Kind>
  </PlatformSection>
  <PropertySection>
{}  </PropertySection>
</Environment>
"""


def environment_document(properties: Mapping[str, str]) -> bytes:
    """Return the content of ENVIRONMENT_FILE, or raise InvalidValue, which quotes no value."""
    too_large = f"more than {PROPERTIES_MAX} properties or {_DOCUMENT_BYTES_MAX >> 10} KiB"
    length = sum(len(key) + len(value) for key, value in properties.items())
    if len(properties) > PROPERTIES_MAX or length > _DOCUMENT_BYTES_MAX:
        raise InvalidValue(ENVIRONMENT_FIELD, too_large)
    # Many appliances read the file with sed, so each property has one line and double quotes.
    lines = "".join(
        f"    <Property oe:key={_quote(key)} oe:value={_quote(value)}/>\n"
        for key, value in properties.items()
    )
    if _NOT_XML.search(lines):
        raise InvalidValue(ENVIRONMENT_FIELD, "text with control characters")
    if len(document := _DOCUMENT.format(lines).encode()) > _DOCUMENT_BYTES_MAX:
        raise InvalidValue(ENVIRONMENT_FIELD, too_large)
    return document


def _quote(text: str) -> str:
    return quoteattr(text, {'"': "&quot;"})
