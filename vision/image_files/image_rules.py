"""The rules by which images are read, where releases differ.

A network has learned from the pixels that its decoder gave, even if they lay on their side or on
black. It fails on others. So a run and a model keep the rules that they began with, and a decoder
that gives other pixels for any file needs a new edition here. So does another listing or split of
a folder, by which a run would be scored on its training images.
"""

import enum


class ImageRules(enum.IntEnum):
    """An edition of the rules, named by the release that brought it; models store its number."""

    V0_1 = 1
    """Pillow's plain conversion to RGB; of classifiers that were trained up to release 0.4.0."""
    V0_4 = 2
    """Files are turned upright, and 16 bits are scaled; of `gossamer quantize` in release 0.4.0."""
    V0_5 = 3
    """What a viewer shows. Folders may have `val`, GIF, TIFF and AVIF; hidden files are ignored."""
    V0_6 = 4
    """The same pixels. Folders may have subfolders and more suffixes, and are split by class."""
    V0_7 = 5
    """The same pixels. Splits may be named `Training` and `Testing`, in any case."""
    V0_8 = 6
    """The same for files. Prepared sets give their stored pixels, and have more split names."""
    V0_12 = 7
    """The 16-bit files of a folder are scaled to 8 bits by the `pixel_bits` that a run stored."""
    V0_13 = 8
    """16-bit files keep their depth, see `deep_pixels`."""


CURRENT_RULES = ImageRules.V0_13
STORED_BITS = 16  # of the files whose depth is kept
WHITE = 2**STORED_BITS - 1


def keeps_depth(rules: ImageRules, pixel_bits: int | None) -> bool:
    """Tells whether 16-bit files are read as uint16; `pixel_bits` asks for 8 bits instead."""
    return rules >= ImageRules.V0_13 and pixel_bits is None
