"""The protocol version, by which a pool's services and clients recognise earlier builds.

Builds before 0.2.0 were never released, and this version refuses their data. Each stored format has
its own number. Messages share PROTOCOL_VERSION, which the builds 0.1.0 do not send, so their
messages are refused too.

See docs/design/installation.md#compatibility.
"""

from typing import Final

# Increase this when a peer must be updated before it is sent something new. For example, a leader
# discards a whole batch of reports if it cannot decode one of them.
PROTOCOL_VERSION: Final = 1
# The API method that returns PROTOCOL_VERSION, as a string. It needs no session.
PROTOCOL_VERSION_METHOD: Final = "system.getProtocolVersion"
# The `originator` in the logins of an earlier build's CLI and site replication.
EARLIER_BUILD_ORIGINATOR: Final = "vmpool"


def earlier_build_error(subject: str) -> str:
    """Return the error message that refuses data or a peer of a build before 0.2.0.

    Args:
        subject: The refused object, with its article, such as "the event log".
    """
    return (
        f"{subject} is from a build before vmpool 0.2.0, and the two cannot be mixed: keep the "
        "earlier build for that pool, or move its VMs to a new pool as described in "
        "docs/how-to/runbook/upgrade.md"
    )


# The key of a master's entry in `pool.machines` that is "true" while it runs release 0.2.0.
OUTDATED_KEY: Final = "runs_0_2_0"
