"""Models that nobody thought of are quantized, packed and reloaded correctly.

CI checks fixed seeds. The third tier adds fresh ones: as many as GOSSAMER_MODELS says, from a
random seed on, or from GOSSAMER_FIRST_SEED. A failure shows its seed and the model's choices.
"""

import contextlib
import os
import secrets

import pytest

from gossamer.core.quantization._tracing import editions, lora_packed, lora_plan, products

from .generated import laws, layers, models

NUM_FIXED = 40
NUM_FRESH = int(os.environ.get("GOSSAMER_MODELS", "200"))
FIRST_FRESH_SEED = int(os.environ.get("GOSSAMER_FIRST_SEED", secrets.randbelow(2**40)))
MOST_TRIALS = 300  # models, within which a planted fault must show

pytestmark = pytest.mark.slow


@pytest.mark.sampled(0, 6)
@pytest.mark.parametrize("seed", range(NUM_FIXED))
def test_a_generated_model_keeps_the_laws(seed, tmp_path):
    with contextlib.suppress(laws.RefusedError):
        laws.check(seed, tmp_path)


@pytest.mark.release
@pytest.mark.parametrize("number", range(NUM_FRESH))
def test_a_fresh_model_keeps_the_laws(number, tmp_path):
    try:
        laws.check(FIRST_FRESH_SEED + number, tmp_path)
    except laws.RefusedError as error:
        pytest.skip(f"refused: {error}")


def do_nothing(first, *_):
    return first


EDITION = editions.Edition
# Each is a layer, the attribute to replace, and the complaint.
FAULTS = {
    "no_fill": (layers.experts, (products, "_fill_matrices", do_nothing), "wrong by"),
    "shared_scales": (layers.embedding, (EDITION, "separates_columns", False), "is lost"),
    "unmerged": (layers.adapted, (lora_plan.LoraPlan, "warn_if_missed", do_nothing), "silently"),
    "switched": (layers.adapted, (lora_packed, "check_call", do_nothing), "in another call"),
    "router": (layers.routed, (EDITION, "recognizes_joined_experts", False), "router is quantized"),
    "units": (layers.in_other_units, (EDITION, "balances_all_inputs", False), "is lost"),
    "zeros": (layers.causal, (EDITION, "counts_zeros", False), "zeros of .* are lost"),
    "shards": (layers.row_parallel, (EDITION, "follows_training_shards", False), "in shards"),
}


@pytest.mark.release
@pytest.mark.parametrize("name", FAULTS)
def test_a_planted_fault_is_found(name, monkeypatch, tmp_path):
    def check_models():
        for seed in range(MOST_TRIALS):
            with contextlib.suppress(laws.RefusedError):
                laws.check(seed, tmp_path)

    layer, replacement, complaint = FAULTS[name]
    monkeypatch.setattr(models, "LAYERS", [layer])
    monkeypatch.setattr(*replacement)
    with pytest.raises(AssertionError, match=complaint):
        check_models()
