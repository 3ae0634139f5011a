"""Compiled programs that are kept between processes, so that a second call starts at once."""
