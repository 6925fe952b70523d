"""64-bit HighwayHash, which nats-server uses as the checksum of its records and files.

The algorithm is Google's (github.com/google/highwayhash). Its state is sixteen 64-bit words in four
groups of four: `a` and `b` accumulate products, and `v` and `w` accumulate sums. Each update
consumes 32 bytes.

The hash is implemented here because no maintained build exists for the supported systems:
- Debian's libhighwayhash0 is a snapshot from August 2020, and has been orphaned since 2023 (Debian
  bug 1013208). A machine without a Debian mirror could not install it during a pool update either.
- highwayhash-cffi on PyPI had its last release in 2020, and has no wheels for Python 3.11.
- The maintained implementations are in Go and Rust, and Debian ships only their source code.
"""

from collections.abc import Iterable
from struct import Struct
from typing import Final

_Words = tuple[int, ...]

_LOW: Final = (1 << 32) - 1
_ALL: Final = (1 << 64) - 1
_FIRST: Final = (0xDBE6D5D5FE4CCE2F, 0xA4093822299F31D0, 0x13198A2E03707344, 0x243F6A8885A308D3)
_SECOND: Final = (0x3BD39E10CB0EF593, 0xC0ACF169B5F18A8C, 0xBE5466CF34E90C6C, 0x452821E638D01377)
_PACKET: Final = Struct("<4Q")
_pack, _unpack = _PACKET.pack, _PACKET.unpack
# The byte permutation for each half of a group. `translate` requires a table of 256 bytes, so the
# input is padded with _FILL.
_HALF: Final = (3, 12, 2, 5, 14, 1, 15, 0, 11, 4, 10, 13, 9, 6, 8, 7)
_permute = bytes((*_HALF, *(16 + each for each in _HALF))).translate
_FILL: Final = bytes(256 - 32)


def highway_hash(key: bytes, data: bytes) -> bytes:
    """Return the 8-byte hash of `data` under a 32-byte key."""
    words = _unpack(key)
    state: _Words = (
        *_FIRST,
        *_SECOND,
        *(a ^ b for a, b in zip(_FIRST, words, strict=True)),
        *(a ^ _swap_halves(b) for a, b in zip(_SECOND, words, strict=True)),
    )
    aligned_size = len(data) & ~31
    state = _update(state, _PACKET.iter_unpack(data[:aligned_size]))
    if rest := data[aligned_size:]:
        state = _update_remainder(state, rest)
    for _ in range(4):
        v0, v1, v2, v3 = state[8:12]
        state = _update(
            state, [(_swap_halves(v2), _swap_halves(v3), _swap_halves(v0), _swap_halves(v1))]
        )
    return ((state[0] + state[4] + state[8] + state[12]) & _ALL).to_bytes(8, "little")


def _update_remainder(state: _Words, rest: bytes) -> _Words:
    """Update the state with the final, incomplete packet of fewer than 32 bytes."""
    size = len(rest)
    sizes = (size << 32) + size
    multiplying, v, w = state[:8], state[8:12], state[12:]
    v = tuple((each + sizes) & _ALL for each in v)
    w = tuple(_rotate_left(each >> 32, size) << 32 | _rotate_left(each & _LOW, size) for each in w)
    fours, odd = size & ~3, size & 3
    packet = bytearray(32)
    packet[:fours] = rest[:fours]
    if size & 16:
        packet[28:] = rest[-4:]
    elif odd:
        packet[16:19] = rest[fours], rest[fours + (odd >> 1)], rest[-1]
    return _update((*multiplying, *v, *w), [_unpack(packet)])


def _update(state: _Words, packets: Iterable[_Words]) -> _Words:
    # Unrolling the loops over the four words makes this three times as fast.
    a0, a1, a2, a3, b0, b1, b2, b3, v0, v1, v2, v3, w0, w1, w2, w3 = state
    for p0, p1, p2, p3 in packets:
        w0, w1 = (w0 + a0 + p0) & _ALL, (w1 + a1 + p1) & _ALL
        w2, w3 = (w2 + a2 + p2) & _ALL, (w3 + a3 + p3) & _ALL
        a0 ^= (w0 & _LOW) * (v0 >> 32)
        a1 ^= (w1 & _LOW) * (v1 >> 32)
        a2 ^= (w2 & _LOW) * (v2 >> 32)
        a3 ^= (w3 & _LOW) * (v3 >> 32)
        v0, v1, v2, v3 = (v0 + b0) & _ALL, (v1 + b1) & _ALL, (v2 + b2) & _ALL, (v3 + b3) & _ALL
        b0 ^= (v0 & _LOW) * (w0 >> 32)
        b1 ^= (v1 & _LOW) * (w1 >> 32)
        b2 ^= (v2 & _LOW) * (w2 >> 32)
        b3 ^= (v3 & _LOW) * (w3 >> 32)
        m0, m1, m2, m3 = _unpack(_permute(_pack(w0, w1, w2, w3) + _FILL))
        v0, v1, v2, v3 = (v0 + m0) & _ALL, (v1 + m1) & _ALL, (v2 + m2) & _ALL, (v3 + m3) & _ALL
        m0, m1, m2, m3 = _unpack(_permute(_pack(v0, v1, v2, v3) + _FILL))
        w0, w1, w2, w3 = (w0 + m0) & _ALL, (w1 + m1) & _ALL, (w2 + m2) & _ALL, (w3 + m3) & _ALL
    return a0, a1, a2, a3, b0, b1, b2, b3, v0, v1, v2, v3, w0, w1, w2, w3


def _swap_halves(word: int) -> int:
    return word >> 32 | (word & _LOW) << 32


def _rotate_left(half: int, bits: int) -> int:
    return (half << bits | half >> (32 - bits)) & _LOW
