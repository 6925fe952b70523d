"""`vmpool events`, `audit`, `log` and `consumer`, and support bundles.

It also queries a verified export (exported_log.py).
"""
