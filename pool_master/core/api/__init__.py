"""The registry of API classes, and the accessors and lookups that are derived from their fields.

The package also implements `event.from`, and reports the settings without an effect
(ignored_settings.py).
"""
