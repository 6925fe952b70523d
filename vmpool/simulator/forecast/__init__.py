"""The failover forecast, which runs generated scenarios on a real pool's state.

See docs/how-to/test-failover.md.
"""
