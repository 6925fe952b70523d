"""The queue of jobs that the leader's machine runs (job_queue.py).

The jobs are backups, site replication, failovers, updates and validations. The package also decides
on the preemption of test VMs (preemption.py).
"""
