"""The steps, the runner and the committed results of the release check.

See docs/how-to/run-the-release-check.md.
"""
