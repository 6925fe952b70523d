"""The machine's bridges and interfaces, the frame filter, and services for internal networks."""
