"""Restore of single files through a sandboxed helper VM."""
