"""The invariant checks.

Those in `LogChecks` (log_checks.py) also apply to real processes.
"""
