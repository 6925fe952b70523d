"""Downloads Debian's nats-server.

See docs/development/releases.md#update-dependencies.
"""
