"""The master, which makes all decisions of the pool and serves its API.

One master is elected as the leader, and the others follow its event log. `core` has the decisions
as pure functions, and `shell` performs the I/O. The service starts in `run_master` (__main__.py).
The directory `ui` has the built web UI.
"""
