"""Merges disk images, and chooses their cluster sizes and boot order."""
