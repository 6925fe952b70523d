"""The leader's link to the hosts: commands, reports and leases.

The package also records conditions, detects failures and runs fence agents.
"""
