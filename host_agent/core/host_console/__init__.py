"""Renders a terminal for VNC viewers."""
