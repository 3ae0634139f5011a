"""Guards against untrusted input: size limits, unusual paths, and control characters in text."""
