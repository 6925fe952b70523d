"""The programs that generate parts of the documentation.

generate.py writes the API, configuration and settings references from the code (`poe docs`).
errors.txt lists the errors that tests have observed for each API method (`poe errors`). website.py
builds the documentation site (`make docs-site`).
"""
