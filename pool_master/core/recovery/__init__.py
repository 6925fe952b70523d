"""Decides which VMs are reset and restarted after a failure, and when.

The failure is a guest crash, a host failure or a storage loss (storage_loss.py). The package also
implements scheduled starts and stops (power_schedules.py), and derives the timeline of a failover
from events (timeline.py). After a pool restore, it gives each disk its current image
(restored_disks.py).
"""
