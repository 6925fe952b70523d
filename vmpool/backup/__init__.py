"""The backup and disaster recovery engines, which the CLI and the job worker share.

The engines raise the errors in errors.py, and report to a `Progress` object
(vmpool/client/progress.py) instead of a terminal.
"""
