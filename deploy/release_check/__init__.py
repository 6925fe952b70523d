"""The steps and the runner of the release check and the slow tests, and the check's results.

See docs/development/releases.md#run-the-release-check.
"""
