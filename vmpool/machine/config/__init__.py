"""The members of a multi-machine pool, and the configuration of each.

If several members share one system, as in `vmpool up` and in tests, a `MachineLayout`
(machine_files.py) describes their differences.
"""
