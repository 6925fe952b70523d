"""Tested programs that use the public Python interfaces."""
