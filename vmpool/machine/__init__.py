"""The machine service, which manages a machine's membership in the pool and runs queued jobs.

Entry points:
- `vmpool pool run` runs service.py, which contains all periodic jobs of the service.
- On the leader's machine, `JobDispatcher` (jobs/dispatcher.py) reads the pool's job queue
  (pool_master/core/jobs/job_queue.py), and starts a job worker (jobs/worker.py) for each entry.
- `BackupWorker` (vmpool/backup/jobs/backup.py) runs backup jobs, and `run_site_job`
  (vmpool/backup/jobs/site.py) replicates VMs to another pool.
- `run_update` (jobs/pool_update.py) coordinates a rolling update, in which each machine installs
  the new version (jobs/installation.py). Another job removes a machine from the pool
  (jobs/ejection.py).
"""

from vmpool.name_collisions import assert_own_package

assert_own_package("deploy")
