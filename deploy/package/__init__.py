"""Builds the Debian package, and generates its lock files. The package omits these tools.

`make package` builds it for the local Debian release, and `make install` also installs it.
`make release` builds it for other releases, as a signed repository.
"""
