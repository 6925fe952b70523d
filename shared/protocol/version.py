"""The protocol version, and the messages that refuse programs and data that are too old.

See docs/design/installation.md#compatibility.
"""

from typing import Final

# Increase this when a peer must be updated before it is sent something new. For example, a leader
# discards a whole batch of reports if it cannot decode one of them. Release 0.3.0 refuses peers
# that do not send it.
PROTOCOL_VERSION: Final = 1
# The API method that returns PROTOCOL_VERSION, as a string. It needs no session.
PROTOCOL_VERSION_METHOD: Final = "system.getProtocolVersion"


def outdated_host_error(name: str) -> str:
    """Return the error message that refuses new work for a host with release 0.2.0."""
    return (
        f"{name} runs vmpool 0.2.0 and gets no new work: install vmpool 0.3.0 on it, and then run "
        "`vmpool pool update`"
    )


def outdated_pool_error(subject: str) -> str:
    """Return the error message that refuses another pool, such as "the destination pool"."""
    return f"{subject} runs vmpool 0.2.0: update all of its machines to vmpool 0.3.0 first"


def earlier_build_error(subject: str) -> str:
    """Return the error message that refuses data of a build before 0.2.0, the first release.

    Args:
        subject: The refused object, with its article, such as "the event log".
    """
    return (
        f"{subject} is from a build before vmpool 0.2.0, and the two cannot be mixed: keep the "
        "earlier build for that pool, or move its VMs to a new pool as described in "
        "docs/how-to/runbook/upgrade.md"
    )
