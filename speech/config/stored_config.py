"""Upgrades the configuration that a speech run or model of any release has stored.

Whoever reads a stored configuration passes it through `upgrade_config`, so that no other code needs
to know which release wrote it. A missing key that is not named here takes its field's default. So
whoever changes such a default, or adds a field whose default changes results, names it here.

`table_rules` is the version of the manifest parsing rules; `DataConfig` and `HybridRun` describe
the other keys.
"""

from typing import Any

from ...core.files.table_rules import TableRules


def upgrade_config(stored: dict[str, Any]) -> dict[str, Any]:
    """Returns a stored configuration with the settings that its release applied implicitly.

    Args:
        stored: the JSON object of a transducer, a hybrid or a fine-tuning. Only its ``data`` is
            needed. Any other object is returned as it is.
    """
    data = stored.get("data")
    if not isinstance(data, dict):
        return stored
    data = dict(data)
    # The numbers in these comments are the releases that did not store the key.
    if data.get("table_rules") is None:  # up to 0.3.0; later releases copied that as null
        data["table_rules"] = TableRules.V0_3
        if "buckets" in data and data.get("split_by") is None:  # 0.1.0; no fine-tuning has buckets
            data["split_by"] = "texts"
    if data.get("whole_recordings") is None:  # up to 0.6.0
        data["whole_recordings"] = False
    if "pdfs" in stored:  # the number of tied HMM states, which only a hybrid's run has
        stored = {"older_batches": True, "keeps_scales": False} | stored  # up to 0.11.0
    return stored | {"data": data}


def upgrade_language_model(stored: dict[str, Any]) -> dict[str, Any]:
    """Upgrades the stored configuration of a language model's run, which has no ``data``."""
    return {"table_rules": TableRules.V0_4} | stored  # up to 0.10.0
