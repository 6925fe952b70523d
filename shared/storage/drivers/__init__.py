"""The validation and meaning of each SR type's `device_config`."""
