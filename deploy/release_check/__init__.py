"""The steps, the runner and the committed results of the release check.

See docs/development/releases.md#run-the-release-check.
"""
