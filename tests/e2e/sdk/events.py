"""Reads events through the XenAPI SDK."""

from typing import Any

from host_agent.shell.simulated.actions import HAS_AGENT

WAIT_S = 60.0
# Otherwise the agent in any other guest may report at any moment, which also causes an event.
SILENT = {HAS_AGENT: "false"}


def ops(batch: dict[str, Any]) -> list[tuple[str, str]]:
    return [(event["operation"], event["ref"]) for event in batch["events"]]


def token_now(xenapi: Any) -> str:
    token: str = xenapi.event_from(["pool"], "", 0.0)["token"]
    return token
