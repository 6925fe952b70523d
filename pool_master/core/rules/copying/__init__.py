"""The settings that a VM keeps when it is cloned, reverted, imported or restored."""
