"""Speech and text corpora: readers, and generators of synthetic speech."""
