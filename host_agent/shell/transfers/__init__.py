"""Disk import and export over HTTP or NBD, including formats and access control."""
