"""Changes the cookie in a libvirt memory image, for which libvirt has no API.

An image starts with a header and a data area. That area contains the domain XML and the cookie,
each terminated by NUL, and 64 KiB of padding. A new cookie is first written to unused space, and
the header's offset is changed afterwards. An interrupted change therefore leaves a valid image.
"""

import os
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Final

from shared.images.chains import open_image
from shared.xenapi.errors import SrBackendFailure, UnsafeImage

# The magic string, the version, the size of the data area, and the cookie's offset in that area.
_HEADER: Final = struct.Struct("=16sII8xI56x")
_OFFSET_FIELD_POSITION: Final = 32
_FORMAT: Final = (b"LibvirtQemudSave", 2)
_DATA_BYTES_MAX: Final = 16 << 20


def update_cookie(path: Path, change: Callable[[str], str]) -> None:
    """Replace the image's cookie with `change(cookie)`.

    Nothing is written if the cookie stays the same, or if the image has no cookie or another format.

    Raises:
        UnsafeImage: the image is a link, or its cookie is malformed or does not fit.
        SrBackendFailure: an I/O error occurred.
    """
    try:
        with open_image(path) as image:
            _update_cookie(image.fileno(), change)
    except (ValueError, SyntaxError) as error:
        raise UnsafeImage(path.name, f"its header is damaged: {error}") from error
    except OSError as error:
        why = f"cannot update the memory image {path.name}: {error.strerror}"
        raise SrBackendFailure(str(error.errno), "", why) from error


def _update_cookie(image: int, change: Callable[[str], str]) -> None:
    header = os.pread(image, _HEADER.size, 0).ljust(_HEADER.size)
    magic, version, size, offset = _HEADER.unpack(header)
    if (magic, version) != _FORMAT or not 0 < offset < size <= _DATA_BYTES_MAX:
        return
    data = os.pread(image, size, _HEADER.size)
    xml_end, cookie_end = data.index(0) + 1, data.index(0, offset) + 1
    cookie = change(data[offset : cookie_end - 1].decode()).encode() + b"\0"
    if cookie == data[offset:cookie_end]:
        return
    new_offset = xml_end if xml_end + len(cookie) <= offset else cookie_end
    if new_offset + len(cookie) > size:
        raise ValueError("there is no room for the CPU description")
    with Path(f"/proc/self/fd/{image}").open("r+b") as file:
        for position, content in (
            (_HEADER.size + new_offset, cookie),
            (_OFFSET_FIELD_POSITION, struct.pack("=I", new_offset)),
        ):
            file.seek(position)
            file.write(content)
            file.flush()
            os.fsync(file)
