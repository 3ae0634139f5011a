"""Decodes only as much of a JPEG file as a crop needs.

Two savings add up. A JPEG is coded from top to bottom, so decoding stops below the crop. And the
decoder can reduce an image by 2, 4 or 8, by leaving out the fine frequencies of each block.

The layout of the headers is that of ITU-T T.81, annex B.
"""

import dataclasses
import math
import struct
from typing import Self

from PIL import Image

from . import images

REDUCTIONS = 1, 2, 4, 8

_FRAMES = 0xC0, 0xC1, 0xC2  # markers of the frame header: baseline, extended and progressive
_TABLES = 0xC4, 0xDB, 0xDD, 0xFE  # of Huffman codes, quantization, restart interval; comments
_APPLICATIONS = range(0xE0, 0xF0)
_METADATA = 0xE1  # EXIF and XMP, which may state an orientation
_SCAN = 0xDA
_BLOCK_ROWS = 16  # Colors are interpolated from the next row of blocks, which must be decoded too.


@dataclasses.dataclass(frozen=True)
class Jpeg:
    """An upright JPEG in RGB, not yet decoded. All editions of the image rules read it alike."""

    content: bytes
    size: tuple[int, int]  # width and height, as Pillow has them
    height_offset: int  # of the two bytes in `content` that state the height

    @classmethod
    def open(cls, content: bytes) -> Self | None:
        """Reads a file's headers; returns None for any other kind of image."""
        segments = _find_segments(content)
        frame = next((segments[marker] for marker in _FRAMES if marker in segments), None)
        if frame is None or frame + 6 > len(content):
            return None
        bits, height, width, channels = struct.unpack_from(">BHHB", content, frame)
        most_pixels = Image.MAX_IMAGE_PIXELS or math.inf  # Pillow's guard against huge files
        if (bits, channels) != (8, 3) or not 0 < height * width <= most_pixels:
            return None
        if _METADATA in segments and not images.is_plain_jpeg(content):
            return None
        return cls(content, (width, height), frame + 1)

    def decode_top(self, num_rows: int, reduction: int = 1) -> Image.Image:
        """Decodes at least the first `num_rows` rows, reduced by one of `REDUCTIONS`.

        Raises:
            ValueError: if they are damaged.
        """
        width, height = self.size[0], min(self.size[1], num_rows + _BLOCK_ROWS)
        # The decoder cannot stop early; but with a smaller height in the header, it skips the rest.
        shortened = bytearray(self.content)
        struct.pack_into(">H", shortened, self.height_offset, height)
        size = math.ceil(width / reduction), math.ceil(height / reduction)
        # `Image.open` would parse the headers again, in a tenth of the time of a small photograph.
        return Image.frombytes("RGB", size, shortened, "jpeg", "RGB", "", reduction)


def _find_segments(content: bytes) -> dict[int, int]:
    """Returns the offset of each header's data, by its marker; none for an unusual file."""
    if not content.startswith(b"\xff\xd8"):
        return {}
    # A segment is 0xFF, its marker, and its length in two bytes. Thumbnails lie inside segments.
    segments, start = {}, 2
    while start + 4 <= len(content) and content[start] == 0xFF:
        marker, length = struct.unpack_from(">BH", content, start + 1)
        if marker == _SCAN:
            return segments
        is_first_frame = marker in _FRAMES and segments.keys().isdisjoint(_FRAMES)
        if not (is_first_frame or marker in _TABLES or marker in _APPLICATIONS):
            break
        segments[marker] = start + 4
        start += 2 + length
    return {}
