"""The number of the quantizer, which names what it has left in the cache and in checkpoints.

Raise it with any change that gives other codes, scales or layouts for the same weights and batches,
and with no other: every user then quantizes again, for minutes. Tests hold the results of
miniatures to this number, see tests/held_results/README.md.
"""

QUANTIZER_VERSION = 1
