"""The server side of the VNC protocol RFB (RFC 6143), as a state machine without I/O.

There is no password, because the pool has already authenticated the viewer. Pixels are sent in the
raw encoding, which every viewer supports.
"""

from collections.abc import Generator
from struct import pack, unpack
from typing import Final

from host_agent.core.host_console.keys import Keyboard
from host_agent.core.host_console.text_screen import (
    COLUMNS,
    GLYPH_HEIGHT,
    GLYPH_WIDTH,
    ROWS,
    PixelFormat,
    TextScreen,
)

_GREETING: Final = b"RFB 003.008\n"
_SINCE_CHOICE, _SINCE_RESULT = b"RFB 003.007\n", b"RFB 003.008\n"
_NO_PASSWORD: Final = 1
_DEFAULT_FORMAT: Final = PixelFormat(4, "little", (255, 255, 255), (16, 8, 0))
_DEPTH: Final = 24
CLIPBOARD_BYTES_MAX: Final = 1 << 20


class RfbError(ValueError):
    """The viewer has sent an invalid or unsupported message."""


class RfbServer:
    """One viewer's RFB session on a text screen.

    `output` collects the bytes to send to the viewer, and `typed` the input for the terminal.
    """

    def __init__(self, screen: TextScreen, name: str) -> None:
        self.output = bytearray(_GREETING)
        self.typed = bytearray()
        self._screen = screen
        self._name = name.encode()
        self._keyboard = Keyboard()
        self._format = _DEFAULT_FORMAT
        self._is_update_requested = False
        self._buffer = bytearray()
        self._parser = self._run_protocol()
        self._bytes_needed = next(self._parser)

    def receive(self, data: bytes) -> None:
        """Process bytes from the viewer, buffering an incomplete message until the next call.

        Handshake replies are appended to `output`, and key presses to `typed`. A request for a
        screen update is only recorded, for `send_update`. Pointer and clipboard messages are
        ignored.

        Raises:
            RfbError: a message is invalid or unsupported.
        """
        self._buffer += data
        while len(self._buffer) >= self._bytes_needed:
            piece = bytes(self._buffer[: self._bytes_needed])
            del self._buffer[: self._bytes_needed]
            self._bytes_needed = self._parser.send(piece)

    def send_update(self) -> None:
        """Append the screen's changes to `output`, if the viewer has requested an update.

        A request is answered once, and stays pending until the screen has changed.
        """
        if self._is_update_requested and (patches := [*self._screen.changes(self._format)]):
            self.output += pack(">BxH", 0, len(patches))
            for each in patches:
                self.output += pack(">4Hi", each.x, each.y, each.width, each.height, 0)
                self.output += each.pixels
            self._is_update_requested = False

    def _run_protocol(self) -> Generator[int, bytes]:
        """Run the protocol as a generator that yields a byte count and is sent those bytes.

        It performs the handshake without authentication, announces the screen's size, pixel format
        and name in `output`, and then handles the viewer's messages indefinitely. Invalid input
        raises RfbError.
        """
        version = yield len(_GREETING)
        if version >= _SINCE_CHOICE:
            self.output += bytes([1, _NO_PASSWORD])
            if (yield 1) != bytes([_NO_PASSWORD]):
                raise RfbError("the viewer chose an unsupported security type")
            self.output += pack(">I", 0) if version >= _SINCE_RESULT else b""
        else:
            self.output += pack(">I", _NO_PASSWORD)
        yield 1  # The shared flag is ignored, because each viewer has its own screen.
        self.output += pack(">2H", COLUMNS * GLYPH_WIDTH, ROWS * GLYPH_HEIGHT)
        self.output += pack(
            ">4B3H3B3x", 32, _DEPTH, 0, 1, *_DEFAULT_FORMAT.maxima, *_DEFAULT_FORMAT.shifts
        )
        self.output += pack(">I", len(self._name)) + self._name
        while True:
            yield from self._handle_message((yield 1)[0])

    def _handle_message(self, kind: int) -> Generator[int, bytes]:
        match kind:
            case 0:
                self._format = _parse_pixel_format((yield 19))
                self._screen.invalidate()
            case 2:
                (count,) = unpack(">xH", (yield 3))
                yield 4 * count  # Encodings are ignored; every viewer supports raw.
            case 3:
                if not (yield 9)[0]:
                    self._screen.invalidate()
                self._is_update_requested = True
            case 4:
                is_down, keysym = unpack(">B2xI", (yield 7))
                self.typed += self._keyboard.translate(keysym, is_down=bool(is_down))
            case 5:
                yield 5  # Pointer events are ignored.
            case 6:
                (length,) = unpack(">3xI", (yield 7))
                if length > CLIPBOARD_BYTES_MAX:
                    raise RfbError("the viewer's clipboard is too large")
                yield length
            case _:
                raise RfbError(f"the viewer sent a message of unknown type {kind}")


def _parse_pixel_format(data: bytes) -> PixelFormat:
    bits, _, is_big, has_colours, *colours = unpack(">3x4B3H3B3x", data)
    if not has_colours or bits not in {8, 16, 32}:
        raise RfbError("the viewer requested an unsupported pixel format")
    return PixelFormat(
        bits // 8, "big" if is_big else "little", tuple(colours[:3]), tuple(colours[3:])
    )
