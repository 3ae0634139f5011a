"""Upgrades the configuration that a translator's run of any release has stored.

A missing key that is not named here takes its field's default. So whoever changes such a default,
or adds a field whose default changes results, names it here.
"""

from typing import Any

from ...core.files.table_rules import TableRules


def upgrade_config(stored: dict[str, Any]) -> dict[str, Any]:
    """Returns a run's JSON object with the settings that its release applied without saying so."""
    data = stored.get("data", {})
    # Releases up to 0.3.0 stored no rules. The fields that each has added tell them apart.
    if "source_column" in data:
        rules = TableRules.V0_3
    elif "every_array" in stored.get("compression", {}):
        rules = TableRules.V0_2
    else:
        rules = TableRules.V0_1
    return stored | {"data": {"table_rules": rules} | data}
