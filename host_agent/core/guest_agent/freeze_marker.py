"""The marker in a domain's metadata that vmpool must still thaw the guest's file systems.

It has its own XML namespace, so that libvirt changes it independently of vmpool's other metadata.
"""

from typing import Final
from xml.etree.ElementTree import register_namespace

import defusedxml.ElementTree

MARKER_NAMESPACE: Final = "urn:vmpool:freeze:1"
MARKER_KEY: Final = "vmpool-freeze"
MARKER_XML: Final = "<requested/>"
MARKER_PATH: Final = f"metadata/{{{MARKER_NAMESPACE}}}requested"

register_namespace(MARKER_KEY, MARKER_NAMESPACE)


def has_freeze_marker(xml: str) -> bool:
    """Return whether the domain XML contains the marker."""
    return defusedxml.ElementTree.fromstring(xml).find(MARKER_PATH) is not None
