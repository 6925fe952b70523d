"""Part of vmpool, which recognizes this package by the start of this line."""
