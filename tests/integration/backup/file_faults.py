"""Random damage to the files of a backup target, for Hypothesis."""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from hypothesis import strategies as st

from shared.images.formats.blocks import BLOCK_BYTES

KINDS: Final = ("flip", "overwrite", "zero", "truncate", "append", "delete", "swap", "copy", "link")


@dataclass(frozen=True, slots=True)
class Fault:
    """Damage of one kind. The numbers are reduced to the available files and to a file's size."""

    kind: str
    file: int
    other_file: int
    cluster: int
    offset: int
    noise: bytes


faults = st.builds(
    Fault,
    kind=st.sampled_from(KINDS) | st.just("flip"),
    file=st.integers(0, 99),
    other_file=st.integers(0, 99),
    cluster=st.integers(0, 9),
    # The used parts of headers and tables are at the start of their clusters.
    offset=st.integers(0, 63) | st.integers(0, 600) | st.integers(0, BLOCK_BYTES - 1),
    noise=st.binary(min_size=1, max_size=16),
)


def inflict(fault: Fault, files: list[Path], foreign: list[Path]) -> None:
    path, other = files[fault.file % len(files)], files[fault.other_file % len(files)]
    if not (path.is_file() and other.is_file()):
        return
    data = bytearray(path.read_bytes())
    at = (fault.cluster * BLOCK_BYTES + fault.offset) % max(1, len(data))
    match fault.kind:
        case "flip" if data:
            data[at] ^= 1 << fault.noise[0] % 8
        case "overwrite":
            data[at : at + len(fault.noise)] = fault.noise
        case "zero":
            data[at : at + 4096] = bytes(len(data[at : at + 4096]))
        case "truncate":
            del data[at:]
        case "append":
            data += fault.noise
        case "swap":
            swapped, data = data, bytearray(other.read_bytes())
            other.write_bytes(swapped)
        case "copy":
            data = bytearray(foreign[fault.other_file % len(foreign)].read_bytes())
        case _:
            pass
    path.unlink()
    if fault.kind == "link":
        path.symlink_to(foreign[fault.other_file % len(foreign)])
    elif fault.kind != "delete":
        path.write_bytes(data)
