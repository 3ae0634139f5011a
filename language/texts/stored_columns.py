"""How a run or a model read its table of labeled texts, from what it stored of that."""

from typing import Any

import cattrs

from ...core.files.table_rules import TableRules
from ..config import Columns


def restore(stored: Any) -> Columns:
    """Restores the columns from their JSON object; release 0.3.0 stored them without the rules."""
    return cattrs.structure({"rules": TableRules.V0_3, **stored}, Columns)


def of_early_release(has_digest: bool) -> Columns:
    """Returns the columns of 0.1.0 and 0.2.0, which stored none and took labels as written.

    Args:
        has_digest: whether a digest of the training texts was stored, as 0.2.0 was the first to do.
    """
    rules = TableRules.V0_2 if has_digest else TableRules.V0_1
    return Columns(pair="", exact_labels=True, rules=rules)
