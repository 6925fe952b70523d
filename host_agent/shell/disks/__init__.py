"""The health of this machine's own disks, RAID arrays and ZFS pools.

probes.py reports it as host conditions, and `vmpool doctor` reads it too.
"""
