"""The sandbox, and the readers of untrusted archives and packages."""
