"""The deterministic simulator, which runs whole pools with injected faults in one process.

See docs/development/simulator.md. `vmpool.testing` is its public interface.
"""
