"""Checks that no foreign package hides `deploy`, which this package imports."""

from vmpool import assert_own_package

assert_own_package("deploy")
