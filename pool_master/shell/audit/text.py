"""Formats the audit log as plain text for GET /audit_log, which XenServer clients download."""

from collections.abc import Mapping
from typing import Final

from pool_master.shell.audit.filters import LIMIT_MAX
from pool_master.shell.audit.queries import AuditLog
from pool_master.shell.log.changes import ChangeNotifier
from pool_master.shell.log.event_descriptions import sentence_of
from pool_master.shell.log.writer import Writer

# The limit for this download. `vmpool log export` writes the whole log.
LINES_MAX: Final = 20_000


async def audit_text(audit: AuditLog, since: str, changes: ChangeNotifier, writer: Writer) -> str:
    """Return one line for each of the newest LINES_MAX events since a time, oldest first.

    A line has the time, actor, address, description and cause. Bookkeeping events are omitted.
    `since` is an ISO 8601 time, or "" for no lower bound.

    Raises:
        InvalidValue: `since` is not a valid time.
    """
    pages: list[str] = []
    filters = {"since": since, "bookkeeping": "false", "limit": str(LIMIT_MAX)}
    before = writer.pool.sequence + 1
    while before and len(pages) < LINES_MAX // LIMIT_MAX:
        found = await audit.find({**filters, "before": str(before)}, changes, writer)
        pages.append("".join(_format_line(event) for event in found))
        before = int(found[0]["sequence"]) if len(found) == LIMIT_MAX else 0
    return "".join(reversed(pages))


def _format_line(event: Mapping[str, str]) -> str:
    sentence = sentence_of(event)
    origin = f" at {sentence.address}" if sentence.address else ""
    why = f" ({sentence.cause})" if sentence.cause else ""
    text = f"{event['time']} {sentence.actor}{origin}: {sentence.text}{why}"
    # Collapse whitespace, so that a name with line breaks cannot forge log lines.
    return " ".join(text.split()) + "\n"
