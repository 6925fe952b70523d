"""Output for terminals and scripts: tables, JSON, progress bars, and advice for errors."""
