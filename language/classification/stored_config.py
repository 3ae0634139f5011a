"""Upgrades the configuration that a text classifier's run of any release has stored.

A missing key that is not named here takes its field's default. So whoever changes such a default,
or adds a field whose default changes results, names it here.
"""

from typing import Any

import cattrs

from ..config import LanguageRun
from ..texts import stored_columns


def upgrade_config(stored: dict[str, Any]) -> dict[str, Any]:
    """Returns a run's JSON object with the settings that its release applied without saying so."""
    if "columns" in stored:
        columns = stored_columns.restore(stored["columns"])
    else:  # Release 0.2.0 brought both the digests of data and the field `learners`.
        columns = stored_columns.of_early_release(has_digest="learners" in stored)
    has_hub_encoder = LanguageRun(encoder=stored.get("encoder", "small")).has_hub_encoder
    # Releases up to 0.5.0 truncated on the right, whatever the tokenizer's files said.
    side = stored.get("truncation_side", "right" if has_hub_encoder else None)
    return stored | {"columns": cattrs.unstructure(columns), "truncation_side": side}
