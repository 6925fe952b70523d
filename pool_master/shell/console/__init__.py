"""Guest consoles for browsers and API clients."""
