"""Admission control for every TCP port, and limits on outbound connections and slow transfers."""
