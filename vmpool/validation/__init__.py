"""The checks of `vmpool validate`, which test a pool with real operations.

The job worker calls `run_validation_job` (job.py), which cleans up before and after the checks
(cleanup.py). `validate` (run.py) plans the checks (plan.py), and the `Runner` (runner.py) executes
them with time limits. The checks control a small guest through its text console (guest.py).

A validation avoids nearly full SRs, and starts over after an interruption. The copies of its
objects have its job purpose too, unless a user has requested them. A test that calls the engine
must therefore log in as the machine service.

- Test VMs use real memory, so they can get the evacuation of another host refused.
- The host under test performs the operations on its disks.
- Checks between hosts cover all ordered pairs up to 240, and a ring beyond.
- One guest visits all hosts of a shared SR twice, so each reads the writes of every other.
- Guests exchange ARP, IPv4 and IPv6 from 0.0.0.0 and a link-local address, because any range may be
  in use. ARP stays at three frames a second, below the limit of switches. A network that filters on
  purpose fails, and a filter for certain ports is not found.
- A run without a guest, a degraded host and a host without room each get a failed row.
- The report is one event of at most 256 KiB, which drops passed rows first.

See docs/design/installation.md#validation.
"""

from vmpool.name_collisions import assert_own_package

assert_own_package("deploy")
