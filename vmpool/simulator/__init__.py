"""The deterministic simulator, which runs whole pools with injected faults in one process.

See docs/explanation/simulation.md. `vmpool.testing` is its public interface.
"""
