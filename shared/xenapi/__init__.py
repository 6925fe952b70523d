"""XenAPI references, enumerations and errors."""
