"""Downloads Debian's nats-server.

See docs/how-to/update-dependencies.md.
"""
