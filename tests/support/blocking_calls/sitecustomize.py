"""Installs the detector. Python imports this file if its directory is on PYTHONPATH."""

import importlib

importlib.import_module("detector").install()
