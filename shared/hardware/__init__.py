"""Machine types, device addresses, reported PCI functions, and the valid keys of `VM.platform`."""
