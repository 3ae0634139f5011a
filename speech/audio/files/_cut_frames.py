"""Finds cuts in streams that declare no length: their last frame is shorter than it says.

FFmpeg conceals such a frame of AC-3 or MPEG audio, and drops such a packet of a transport stream,
without an error. A cut that falls exactly between two frames leaves no trace.

References:
    ATSC A/52, tables 5.18 and E1.2; ISO/IEC 13818-1, section 2.4.3.
"""

import os
from typing import BinaryIO

from . import mp3

_AC3_SYNC = b"\x0b\x77"
_AC3_HEADER_BYTES = 6  # up to the version, `bsid`
_AC3_SAMPLES = 1536  # of a frame
_AC3_RATES = 48_000, 44_100, 32_000  # Hz
_AC3_BIT_RATES = (  # kbit/s
    *(32, 40, 48, 56, 64, 80, 96, 112, 128, 160),
    *(192, 224, 256, 320, 384, 448, 512, 576, 640),
)
_TRANSPORT_SYNC = 0x47
# The distance of two packets, and the bytes from the last one's sync byte to the end of the file.
# Blu-ray puts a time before each packet, and DVB may put a checksum after it.
_TRANSPORT_SIZES = (188, 188), (192, 188), (204, 204)
_CONFIRMING_PACKETS = 5  # in a row, whose sync bytes do not match by chance


def ends_within_frame(codec: str, packet: bytes) -> bool:
    """Whether a packet of AC-3 or MPEG audio ends before its last frame does."""
    if codec in ("ac3", "eac3"):
        measure = _measure_ac3_frame
    elif codec in ("mp1", "mp2", "mp3"):
        measure = mp3.measure_frame
    else:
        return False
    position = 0
    while size := measure(packet[position:]):
        position += size
    return position > len(packet)


def ends_within_transport_packet(file: BinaryIO) -> bool:
    """Whether the last packet of a transport stream has begun, but is incomplete."""
    file_size = file.seek(0, os.SEEK_END)
    file.seek(max(0, file_size - _CONFIRMING_PACKETS * max(_TRANSPORT_SIZES)[0]))
    backward = file.read()[::-1]

    def has_packets(distance: int, last_size: int) -> bool:
        sync_bytes = backward[last_size - 1 :: distance][:_CONFIRMING_PACKETS]
        return sync_bytes.count(_TRANSPORT_SYNC) == _CONFIRMING_PACKETS

    if any(has_packets(*sizes) for sizes in _TRANSPORT_SIZES):
        return False
    # A file that ends in padding or in a tag has no sync byte where the last packet would begin.
    return any(
        has_packets(distance, present)
        for distance, whole in _TRANSPORT_SIZES
        for present in range(1, whole)
    )


def _measure_ac3_frame(head: bytes) -> int:
    """Returns the bytes of the frame of AC-3 or E-AC-3 that begins with `head`; 0 if none does."""
    if not head.startswith(_AC3_SYNC):
        return 0
    if len(head) < _AC3_HEADER_BYTES:
        return _AC3_HEADER_BYTES  # at least
    if head[5] >> 3 > 10:  # E-AC-3 states its number of 16-bit words, less one, in 11 bits.
        return 2 * (int.from_bytes(head[2:4]) % 2**11 + 1)
    rate_code, bit_rate_code, is_padded = head[4] >> 6, (head[4] >> 1) % 32, head[4] % 2
    if rate_code >= len(_AC3_RATES) or bit_rate_code >= len(_AC3_BIT_RATES):
        return 0
    rate = _AC3_RATES[rate_code]
    words, rest = divmod(1000 * _AC3_BIT_RATES[bit_rate_code] * _AC3_SAMPLES, 16 * rate)
    return 2 * (words + (is_padded if rest else 0))  # Only 44.1 kHz leaves a rest.
