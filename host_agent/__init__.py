"""The agent, which runs the guests of one host and reports its observations to the leader.

`core` has the decisions as pure functions, and `shell` performs the I/O. `assemble_agent`
(__main__.py) constructs the service.
"""
