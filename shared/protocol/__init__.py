"""Commands, reports and leases, and their encoding."""
