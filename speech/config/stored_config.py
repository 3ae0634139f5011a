"""Upgrades the configuration that a speech run or model of any release has stored.

Whoever reads a stored configuration passes it through `upgrade_config`, so that no other code needs
to know which release wrote it. A missing key that is not named here takes its field's default. So
whoever changes such a default, or adds a field whose default changes results, names it here.

`table_rules` is the version of the manifest parsing rules; `DataConfig` and `HybridRun` describe
the other keys.
"""

from typing import Any

from ...core.files.table_rules import TableRules
from .run import TELEPHONE_RATE


def upgrade_config(stored: dict[str, Any]) -> dict[str, Any]:
    """Fills in the options that did not exist yet when a configuration was stored.

    Each gets the value that reproduces the behavior of that release, not its field's default, so
    that a resumed run or a loaded model sees the same data as before.

    Args:
        stored: the JSON object of a transducer, a hybrid or a fine-tuning. Only its ``data`` is
            needed. Any other object is returned as it is.
    """
    data = stored.get("data")
    if not isinstance(data, dict):
        return stored
    data = dict(data)
    # Releases up to 0.3.0 stored no `table_rules`, and later ones copied that as null.
    if data.get("table_rules") is None:
        data["table_rules"] = TableRules.V0_3
        # Release 0.1.0 stored no `split_by`, and kept equal transcripts in the same split.
        is_transducer_or_hybrid = "buckets" in data
        if is_transducer_or_hybrid and data.get("split_by") is None:
            data["split_by"] = "texts"
    # Releases up to 0.6.0 did not always read concatenated and MP3 files to their end.
    if data.get("whole_recordings") is None:
        data["whole_recordings"] = False
    # Releases up to 0.12.0 computed wideband features of unrounded samples.
    if "buckets" in data and data.get("sample_rate", 0) > TELEPHONE_RATE:
        data.setdefault("rounds_samples", False)
    # Releases up to 0.11.0 kept no quantization scales in a hybrid's run.
    is_hybrid = "pdfs" in stored  # the number of tied HMM states
    if is_hybrid:
        stored = {"keeps_scales": False} | stored
        stored.pop("older_batches", None)  # of 0.12.0; all runs now get the same batches
    return stored | {"data": data}


def upgrade_language_model(stored: dict[str, Any]) -> dict[str, Any]:
    """Fills in `table_rules` in the stored configuration of a language model's run.

    Releases up to 0.10.0 did not store that key, and parsed by the rules of release 0.4.
    """
    return {"table_rules": TableRules.V0_4} | stored
