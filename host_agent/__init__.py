"""Imports `vmpool` only for its check that no foreign package hides `shared`."""

import vmpool  # noqa: F401
