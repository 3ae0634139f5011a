"""Upgrades the configuration that an image classifier's run or model of any release has stored.

Whoever reads a stored configuration passes it through `upgrade_config`, so that no other code needs
to know which release wrote it. A missing key that is not named here takes its field's default. So
whoever changes such a default, or adds a field whose default changes results, names it here.
"""

from typing import Any

from .image_files.image_rules import ImageRules


def upgrade_config(stored: dict[str, Any]) -> dict[str, Any]:
    """Returns a stored JSON object with the settings that its release applied without saying so.

    Raises:
        ValueError: if a later release wrote it, with other rules for images.
    """
    # Release 0.5.0 brought both its rules and the field `pretrained`; 0.6.0 began to store them.
    rules = ImageRules.V0_5 if "pretrained" in stored.get("network", {}) else ImageRules.V0_1
    data = {"image_rules": rules, "pixel_bits": 16, "whole_images": False}
    data |= stored.get("data", {})
    if data["image_rules"] not in list(ImageRules):
        raise ValueError("it reads images by the rules of a later release of gossamer; upgrade it.")
    return stored | {"data": data}
