"""A valid public SSH key. Its bytes are invented, so no private key exists."""

from typing import Final

KEY_DATA: Final = "AAAAC3NzaC1lZDI1NTE5AAAAIAEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEB"
SSH_KEY: Final = f"ssh-ed25519 {KEY_DATA} anna"
