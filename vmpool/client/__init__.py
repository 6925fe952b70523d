"""The API client that the CLI, the machine service and the backup engines use.

`PoolClient` (pool_client.py) calls the API, and reconnects to the new leader after a leader change.
The backup engine calls it only through the typed methods and records of api.py
(docs/design/backups.md#the-engine).
"""
