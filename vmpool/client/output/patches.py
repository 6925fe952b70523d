"""Describes the results of pool.preview_patch."""

from collections.abc import Mapping
from typing import Any, Final

from vmpool.client.output.sizes import format_size

Preview = Mapping[str, Any]

_EFFECTS: Final = {
    "move": "moves them with their disks to other hosts, where they stay",
    "suspend": "suspends them until the host is back",
    "shutdown": "shuts them down, and starts them when the host is back",
}


def describe_obstacles(preview: Preview, *, with_guests: bool) -> list[str]:
    """Return why a run cannot patch the machine. `with_guests` adds a reboot that is not possible."""
    name = preview["name"]
    lines = [f"{name}: {text}" for text in preview["obstacles"]]
    if with_guests and not preview["method"]:
        errors = {method: option["error"] for method, option in preview["options"].items()}
        advice = f"choose `--guests {'` or `--guests '.join(possible_methods(preview))}`"
        if not possible_methods(preview):
            advice = f"they cannot be shut down either ({errors['shutdown']})"
        lines.append(
            f"{name} must reboot, but its guests cannot migrate ({errors['migrate']}): {advice}"
        )
    return lines


def possible_methods(preview: Preview) -> list[str]:
    """Return the values of --guests with which the machine can reboot."""
    return [method for method, option in preview["options"].items() if not option["error"]]


def describe_option(method: str, option: Mapping[str, Any]) -> str:
    """Return what a value of --guests other than `migrate` does to a host's guests."""
    if option["error"]:
        return f"is not possible ({option['error']})"
    copies = f", {format_size(int(option['size']))} to copy" if int(option["size"]) else ""
    return f"{_EFFECTS[method]} ({describe_downtime(int(option['downtime']))}{copies})"


def describe_downtime(seconds: int) -> str:
    """Return an estimated downtime as a phrase."""
    return f"down for about {round(seconds / 60)} min" if seconds > 1 else "no downtime"
