"""Builds the header of a qcow2 overlay."""

import struct

MIB = 1024 * 1024


def overlay(name: str, image_format: str, *, version: int = 3) -> bytes:
    """A qcow2 that is built on another image, as QEMU writes it."""
    length = 104 if version > 2 else 72
    extension = struct.pack(">II", 0xE2792ACA, len(image_format)) + image_format.encode()
    extension += bytes(-len(extension) % 8 + 8)
    place = length + len(extension)
    head = struct.pack(">4sIQIIQI", b"QFI\xfb", version, place, len(name), 16, MIB, 0)
    head = head.ljust(72, b"\0")
    if version > 2:
        head = head.ljust(96, b"\0") + struct.pack(">II", 4, length)
    return head + extension + name.encode()
