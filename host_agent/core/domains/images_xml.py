"""Writes each disk's complete backing chain into libvirt's XML.

If a definition omits the chain, libvirt reads it from the image headers, which are untrusted.
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from xml.etree.ElementTree import Element, SubElement, tostring

import defusedxml.ElementTree

from shared.limits.names import is_device

Images = Callable[[Path, str], Sequence[Path]]


def with_backing_chains(xml: str, images: Images) -> str:
    """Return the XML of a domain or disk with an explicit backing chain for every image.

    `images(path, format)` returns the chain of a file or volume, beginning with itself. Existing
    chains are replaced. A disk without a `<driver>` element gets no chain.
    """
    root: Element = defusedxml.ElementTree.fromstring(xml)
    for disk in [root] if root.tag == "disk" else root.findall("devices/disk"):
        source, driver = disk.find("source"), disk.find("driver")
        file = source_path(source)
        if not file:
            continue
        _, *below = images(Path(file), "raw" if driver is None else driver.get("type", "raw"))
        for known in disk.findall("backingStore"):
            disk.remove(known)
        if driver is None:
            continue
        above = disk
        for image in below:
            kind, attribute = source_kind(str(image))
            above = SubElement(above, "backingStore", type=kind)
            SubElement(above, "format", type=image.suffix[1:])
            SubElement(above, "source", {attribute: str(image)})
        SubElement(above, "backingStore")
    return tostring(root, encoding="unicode")


def source_kind(path: str) -> tuple[str, str]:
    """Return libvirt's disk type for a path, and the attribute that takes the path."""
    return ("block", "dev") if is_device(path) else ("file", "file")


def source_path(source: Element | None) -> str:
    """Return the file or block device that a `<source>` element names, or "" if it names none."""
    return "" if source is None else source.get("file") or source.get("dev") or ""
