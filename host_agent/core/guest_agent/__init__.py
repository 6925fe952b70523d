"""Parses the QEMU guest agent's responses, and tracks its silence and frozen file systems."""
