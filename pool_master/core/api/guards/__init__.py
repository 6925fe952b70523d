"""The checks around every API call: authorization, size limits and the audit of access.

scoped_access.py lists the methods that scoped roles may call.
"""
