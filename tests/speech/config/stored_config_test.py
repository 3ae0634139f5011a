"""A stored configuration says afterwards what its release did without saying so."""

import pytest

from gossamer.core.files.table_rules import TableRules
from gossamer.core.runs import run_folder
from gossamer.speech.config.hybrid import HybridRun
from gossamer.speech.config.run import SpeechConfig
from gossamer.speech.config.stored_config import upgrade_config
from gossamer.speech.config.whisper import WhisperRun

EARLIEST = {"split_by": "texts", "table_rules": TableRules.V0_3, "whole_recordings": False}


@pytest.mark.parametrize("config", [SpeechConfig(), HybridRun(), WhisperRun()])
def test_a_configuration_of_today_stays(config):
    stored = run_folder.as_json(config)
    assert upgrade_config(stored) == stored


@pytest.mark.parametrize("unsaid", [{}, dict.fromkeys(EARLIEST)])
def test_missing_and_null_settings_are_the_earliest(unsaid):
    stored = {"data": {"buckets": [], **unsaid}, "seed": 3}
    assert upgrade_config(stored) == {"data": {"buckets": [], **EARLIEST}, "seed": 3}
    assert stored["data"] == {"buckets": [], **unsaid}


def test_a_wideband_model_of_0_12_keeps_its_unrounded_samples():
    stored = {"data": {"buckets": [], "sample_rate": 16000}}
    assert upgrade_config(stored)["data"]["rounds_samples"] is False


def test_a_hybrid_of_0_12_loses_the_order_of_its_batches():
    today = run_folder.as_json(HybridRun())
    assert upgrade_config(today | {"older_batches": True}) == today


def test_a_fine_tuning_gets_no_field_that_it_lacks():
    assert "split_by" not in upgrade_config({"data": {"windows": []}})["data"]
