"""A stored configuration says afterwards what its release did without saying so."""

import pytest

from gossamer.core.runs import run_folder
from gossamer.vision.config import VisionConfig
from gossamer.vision.image_files.image_rules import ImageRules
from gossamer.vision.stored_config import upgrade_config


def test_a_configuration_of_today_stays():
    stored = run_folder.as_json(VisionConfig())
    assert upgrade_config(stored) == stored


@pytest.mark.parametrize(
    ("network", "rules"), [({}, ImageRules.V0_1), ({"pretrained": None}, ImageRules.V0_5)]
)
def test_early_runs_keep_their_rules_and_crops(network, rules):
    upgraded = upgrade_config({"data": {"size": 8}, "network": network})
    earlier = {"image_rules": rules, "pixel_bits": 16, "whole_images": False}
    assert upgraded["data"] == {"size": 8, **earlier}


def test_rules_of_a_later_release_are_refused():
    with pytest.raises(ValueError, match="a later release"):
        upgrade_config({"data": {"image_rules": max(ImageRules) + 1}})
