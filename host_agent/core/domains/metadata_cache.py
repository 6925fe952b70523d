"""Divides the memory that the pool has reserved for metadata caches among a domain's images.

An image gets a cache for all its metadata, or keeps QEMU's default. QEMU searches a cache that is
too small linearly, so a large one would cost more than it saves
(docs/design/storage.md#qemus-settings).

The guest cannot see the caches. They are removed from the definition when a guest migrates or
resumes, and the host that receives the guest adds them again.

Older images get their caches first, and a mirror may exceed the reservation by one image's cache.
The agent reopens images with `l2-cache-size`, because QEMU forgets libvirt's `cache-size` at each
snapshot. With a full cache, a flushed write that allocates a cluster writes 133 KiB instead of
73 KiB.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Final
from xml.etree.ElementTree import Element, SubElement, tostring

import defusedxml.ElementTree

from host_agent.core.domains.images_xml import source_path
from host_agent.core.domains.xml import read_metadata
from shared.storage.metadata_cache import full_cache_bytes, reserved_cache_bytes

# Returns the virtual size of a qcow2 image in bytes.
SizeOf = Callable[[Path], int]
_CACHE: Final = "metadata_cache"


def with_metadata_caches(
    xml: str, size_of: SizeOf, *, domain_xml: str = "", replaces: str = ""
) -> str:
    """Return the XML of a domain, a disk or a snapshot, with caches while the reservation lasts.

    The upper images of all disks come first, because every request passes through them.

    Args:
        domain_xml: the definition of the running domain, if `xml` adds images to it.
        replaces: the device whose images a mirror will replace. Their caches count as free.
    """
    if not (left := _reserved_bytes(domain_xml or xml)) and _CACHE not in xml:
        return xml
    left -= _used_bytes(domain_xml, size_of, without=replaces) if domain_xml else 0
    root: Element = defusedxml.ElementTree.fromstring(xml)
    remove_metadata_caches(root)
    images = []
    for disk in root.iter("disk"):
        size = _cache_bytes(disk, size_of)
        formats = (*disk.findall("driver"), *disk.findall(".//backingStore/format[@type='qcow2']"))
        images += [(depth, size, element) for depth, element in enumerate(formats)]
    for _, size, element in sorted(images, key=lambda image: image[0]):
        if 0 < size <= left:
            SubElement(SubElement(element, _CACHE), "max_size", unit="bytes").text = str(size)
            left -= size
    return tostring(root, encoding="unicode")


def remove_metadata_caches(root: Element) -> None:
    """Give all images in a definition QEMU's default cache."""
    for parent in root.findall(f".//{_CACHE}/.."):
        parent[:] = [child for child in parent if child.tag != _CACHE]


def current_caches(domain_xml: str, device: str, size_of: SizeOf) -> dict[int, int]:
    """Return the bytes for each image of a disk that has a cache, by libvirt's index.

    The sizes follow a disk that has grown. They are 0 if the reservation is then exceeded.
    """
    domain = defusedxml.ElementTree.fromstring(domain_xml)
    disk = next(x for x in domain.iterfind("devices/disk") if x.find("target").get("dev") == device)
    images = [
        *disk.findall(f"driver/{_CACHE}/../../source"),
        *disk.findall(f".//backingStore/format/{_CACHE}/../.."),
    ]
    if not images or not (reserved := _reserved_bytes(domain_xml)):
        return {}
    size = _cache_bytes(disk, size_of) if _used_bytes(domain_xml, size_of) <= reserved else 0
    return {int(image.get("index")): size for image in images}


def _reserved_bytes(domain_xml: str) -> int:
    metadata = read_metadata(domain_xml)
    return reserved_cache_bytes(metadata.config.platform) if metadata else 0


def _used_bytes(domain_xml: str, size_of: SizeOf, *, without: str = "") -> int:
    disks = defusedxml.ElementTree.fromstring(domain_xml).iterfind("devices/disk")
    counts = (
        (disk, len(disk.findall(f".//{_CACHE}")))
        for disk in disks
        if disk.find("target").get("dev") != without
    )
    return sum(count * _cache_bytes(disk, size_of) for disk, count in counts if count)


def _cache_bytes(disk: Element, size_of: SizeOf) -> int:
    """Return the size of the cache for each image of a disk, or 0 if it needs none."""
    path, is_qcow2 = source_path(disk.find("source")), disk.findall("driver[@type='qcow2']")
    return full_cache_bytes(size_of(Path(path))) if path and is_qcow2 else 0
