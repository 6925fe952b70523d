"""Live migration of VMs and disks within the pool.

It includes the hand-over protocol (hand_over.py), and the cancellation of stalled migrations
(progress.py).
"""
