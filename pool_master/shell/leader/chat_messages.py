"""Formats a notification for a chat service, which rejects the JSON of a general webhook."""

import re
from collections.abc import Mapping
from typing import Final, Literal
from urllib.parse import urlsplit

from pool_master.core.api.alerts.notifications import Notification
from shared.process.control_characters import sanitize_text

WebhookFormat = Literal["json", "text", "discord", "teams"]

# The path identifies the service, because several of them run under a company's own name.
_PATHS: Final[Mapping[str, WebhookFormat]] = {
    r"/api/(v\d+/)?webhooks/\d+/[\w-]+": "discord",
    r".*/workflows/\w+/triggers/manual/paths/invoke": "teams",
    r"/webhookb2/.+": "teams",
    r"/services/T\w+/B\w+/\w+": "text",  # Slack
    r"/api/(v\d+/)?webhooks/\d+/[\w-]+/slack": "text",  # Discord
    r".*/hooks/[a-z0-9]{26}": "text",  # Mattermost
    r".*/hooks/\w{17,24}/\w{40,}": "text",  # Rocket.Chat
    r"/v1/spaces/[\w-]+/messages": "text",  # Google Chat
    r"/v1/webhooks/incoming/\w+": "text",  # Webex
    r"/bot\d+:[\w-]+/sendMessage": "text",  # Telegram
}
DISCORD_BYTES_MAX: Final = 2_000
# Google Chat and Telegram have the lowest limit of the others.
TEXT_BYTES_MAX: Final = 4_096
_OMISSION: Final = "\n… `vmpool alert list` shows the rest."


def format_for(url: str) -> WebhookFormat:
    """Return the format that the receiver at a URL accepts."""
    path = urlsplit(url).path.rstrip("/")
    return next((kind for pattern, kind in _PATHS.items() if re.fullmatch(pattern, path)), "json")


def chat_message(notice: Notification, kind: WebhookFormat) -> dict[str, object]:
    """Return the body of a request in a format other than "json"."""
    text = _as_plain_text(f"{notice.title}\n\n{notice.text}")
    if kind == "discord":
        return {"content": _cut(text, DISCORD_BYTES_MAX), "allowed_mentions": {"parse": []}}
    text = _cut(text, TEXT_BYTES_MAX)
    if kind == "text":
        return {"text": text}
    # A text block shows a single line break as a space.
    blocks = [{"type": "TextBlock", "text": text.replace("\n", "\n\n"), "wrap": True}]
    card = {"type": "AdaptiveCard", "version": "1.2", "body": blocks}
    attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "content": card}
    return {"type": "message", "text": text, "attachments": [attachment]}


def _as_plain_text(text: str) -> str:
    """Keep a VM's name, such as @all, <!channel> or [a](b), from being a mention or a link."""
    text = sanitize_text(text).replace("<", "\N{SINGLE LEFT-POINTING ANGLE QUOTATION MARK}")
    return re.sub(r"(?<![^\W_])@|\](?=\()", "\\g<0>\N{ZERO WIDTH SPACE}", text)


def _cut(text: str, bytes_max: int) -> str:
    """Shorten a text. A refused notification would be repeated forever, and block later ones."""
    if len(text.encode()) <= bytes_max:
        return text
    return text.encode()[: bytes_max - len(_OMISSION.encode())].decode(errors="ignore") + _OMISSION
