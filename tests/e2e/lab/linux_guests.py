"""The time limit for booting a Linux guest on a lab host."""

from typing import Final

BOOT_S_MAX: Final = 400.0
