"""Sizes of quantized files, and the choice of the weights that get 8 bits."""

from collections.abc import Iterator, Mapping
from typing import Any

from ...jax_tools.trees import count_bytes

# Without `max_bytes`, 8 bits go to weights whose cost per byte is this many times the mean.
_SENSITIVE_RATIO = 3.0


def count_spare_bytes(
    max_bytes: int | None, leaves: Mapping[str, Any], sizes: Mapping[str, int]
) -> int | None:
    """Returns the bytes that `max_bytes` leaves beyond the smallest possible file."""
    if max_bytes is None:
        return None
    floats = {name: leaf for name, leaf in leaves.items() if name not in sizes}
    # An upper bound for each parameter's tensor entries, metadata, bits and place in the tree.
    header = sum(
        (900 + 8 * len(name)) if name in sizes else (150 + 4 * len(name)) for name in leaves
    )
    float_bytes = count_bytes(floats)
    least = sum(sizes.values()) + float_bytes + header + 1000
    if max_bytes < least:
        raise ValueError(
            f"`max_bytes` must be at least {least:,}, got {max_bytes:,}. Of this minimum file "
            f"size, {float_bytes:,} bytes are parameters that stay in "
            f"float{'; the largest are ' + name_largest(floats) if floats else ''}."
        )
    return max_bytes - least


def choose_for_eight_bits(
    costs: Mapping[str, float], extra_bytes: Mapping[str, int], spare_bytes: int | None
) -> Iterator[str]:
    """Yields the weights whose rounding costs most for each byte that 8 bits would add.

    They fill `spare_bytes`, the most sensitive first; without a limit, only outliers are chosen.
    """
    mean_cost_per_byte = sum(costs.values()) / max(sum(extra_bytes.values()), 1)
    for name in sorted(costs, key=lambda name: -costs[name] / max(extra_bytes[name], 1)):
        if spare_bytes is None:
            if costs[name] > _SENSITIVE_RATIO * mean_cost_per_byte * extra_bytes[name]:
                yield name
        elif extra_bytes[name] <= spare_bytes:
            spare_bytes -= extra_bytes[name]
            yield name


def name_largest(leaves: Mapping[str, Any]) -> str:
    """Returns the names of the three largest parameters, for a message."""
    return ", ".join(sorted(leaves, key=lambda name: -leaves[name].size)[:3])
