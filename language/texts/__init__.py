"""Text corpora, tables and tokens."""
