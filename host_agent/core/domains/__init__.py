"""Converts to and from libvirt's XML and error codes."""
