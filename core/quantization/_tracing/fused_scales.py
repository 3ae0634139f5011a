"""Finds the NVFP4 matrices that must share a global scale in calibration.

vLLM concatenates the query, key and value projections, and the gate and up projections. It keeps
one global scale for each result, which would scale the other matrices wrongly.
"""

import collections
import re
from collections.abc import Collection
from typing import Any

from .survey import Survey

# For projections that get their inputs separately, as the arguments of an attention layer.
_FUSED_NAMES = [
    re.compile(rf"(?<![a-z])(?:{names})(?![a-z])")
    for names in ("w?[qkv]|query|key|value", "gate|up")
]


def find_groups(names: Collection[str], survey: Survey) -> list[set[str]]:
    """Finds the sets among some weights that vLLM may fuse; the sets can overlap."""
    groups: dict[Any, set[str]] = collections.defaultdict(set)
    for path, uses in survey.uses.items():
        if path not in names:
            continue
        for operand, _ in filter(None, (use.contraction for use in uses)):
            groups[id(survey.adapter_search.find_origin(operand))].add(path)
        for pattern in _FUSED_NAMES:
            groups[pattern, pattern.sub("", path)].add(path)
    return [group for group in groups.values() if len(group) > 1]
