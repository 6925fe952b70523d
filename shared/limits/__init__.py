"""Valid names, ranges of numbers, and quotas."""
