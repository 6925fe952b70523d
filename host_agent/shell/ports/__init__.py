"""The port interfaces for the hypervisor, storage, consoles and the command journal."""
