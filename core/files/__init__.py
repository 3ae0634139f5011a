"""Atomic writes, tables, HTML pages and the cache folder."""
