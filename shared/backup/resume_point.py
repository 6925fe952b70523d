"""Resume points: the content that a target has of a disk, from which a transfer continues.

A link can fail in the middle of a disk that takes hours to send. A resumable target therefore
receives such a disk in consecutive parts, and stores a resume point after each part.

Safety:
- A resume point is only a hint. The importing host verifies the content ID of its disk, so a wrong
  resume point causes a full transfer, but never a corrupt disk.
- A part may arrive although its response is lost. Part sizes are PART_BYTES_MIN times a power of
  two, so the sender can deduce the actual offset from the content ID that the target reports.
"""

from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from shared.protocol.requests.transfer import partial_content_id

# The size of a part is this number of bytes times a power of two, except at the end of the disk.
PART_BYTES_MIN: Final = 4 << 20


class ResumePoint(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The content of a disk at the target, in terms of snapshot disks in the source pool.

    Attributes:
        base: The UUID of the source disk that the target last received completely, or "".
        base_name: The target's ID for the content of `base`, if it differs from that UUID.
        partial_disk: The UUID of the source disk whose transfer is incomplete, or "".
        offset: The number of leading bytes that already match `partial_disk`.
    """

    base: str = ""
    base_name: str = ""
    partial_disk: str = ""
    offset: int = 0

    def reconcile(self, disk: str, size: int, content: str) -> ResumePoint:
        """Return the actual resume point after the target has reported a content ID mismatch.

        If the response to a part was lost, for example because a master at the target died, the
        target has one more part than was recorded.

        Args:
            disk: The UUID of the source disk that is being sent.
            size: The size of that disk in bytes.
            content: The content IDs that the target reports for its disk.

        Returns:
            The resume point after that part, or NO_RESUME_POINT if no part size explains `content`.
        """
        part = PART_BYTES_MIN
        while content:
            end = min(self.offset + part, size)
            if partial_content_id(disk, size, end, self.base_name or self.base) in content:
                return replace(self, partial_disk=disk, offset=end)
            if end == size:
                break
            part *= 2
        return NO_RESUME_POINT

    @property
    def export_parameters(self) -> dict[str, str]:
        """The query parameters that make an export contain only the changes since `base`."""
        named = {"base": self.base, "base_name": self.base_name}
        return {key: value for key, value in named.items() if value}


# The target has no usable content, so the whole disk must be sent.
NO_RESUME_POINT: Final = ResumePoint()
