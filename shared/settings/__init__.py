"""The definitions of the settings in `other_config`."""
