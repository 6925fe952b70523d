"""The master's decisions: pure functions from the pool state and an input to events.

Entry points:
- `CLASSES` (api/classes.py) lists all API classes and their methods.
- `decide_report` (reconciler/reports.py) turns a host's report into events.
- `apply` (apply/record.py) changes the pool state according to an event.
- `eject` (maintenance/ejection.py) starts the removal of a machine from the pool.
"""
