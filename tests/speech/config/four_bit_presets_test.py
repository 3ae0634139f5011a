"""The transducer's presets against the figures of arXiv:2108.12074."""

import dataclasses

import jax
import numpy as np
import pytest

from gossamer.core.jax_tools.trees import named_leaves
from gossamer.core.quantization import weight_paths
from gossamer.core.training import init_state, train_step
from gossamer.speech.config.presets import CONFIGS
from gossamer.speech.config.run import LearnersConfig
from gossamer.speech.jobs.transducer import initial_parameters
from gossamer.speech.networks.policies import with_policy
from gossamer.speech.networks.transducer import Transducer
from gossamer.speech.training import recipe

from ...arrays import draw

CONFIG = CONFIGS["2108.12074-bac"].config
MODEL = with_policy(Transducer(CONFIG.model, 46), CONFIG.quantize)


@pytest.mark.release
def test_the_shares_of_weights_are_those_of_section_3_2():
    inputs = np.zeros((1, 4, 340), "f"), np.zeros((1, 4), "f"), np.ones((1, 2), int)
    params = jax.eval_shape(MODEL.copy(policy=None).init, jax.random.key(0), *inputs)["params"]
    sizes = {path: x.size for path, x in named_leaves(params) if not path.startswith("ctc_")}

    def percent(*prefixes):
        return 100 * sum(sizes[x] for x in sizes if x.startswith(prefixes)) / sum(sizes.values())

    assert round(sum(sizes.values()) / 1e6) == 57
    assert round(percent(*weight_paths(MODEL.policy, params)), 1) == 90.2
    assert round(percent("encoder_1/"), 1) == 8.8
    assert percent("predictor/") == pytest.approx(4.1, abs=0.1)  # its embedding's size is not given
    assert percent("encoder_projection", "predictor_projection", "output") < 1


@pytest.mark.slow
def test_the_rate_falls_for_eight_epochs_and_then_stays():
    steps = CONFIG.validate_every * np.array([0, 4, 8, 9, 10])
    rates = recipe.schedule(CONFIG.optimizer)(steps)
    np.testing.assert_allclose(rates, [4e-4, 2.05e-4, 1e-5, 1e-5, 1e-5], rtol=1e-6)


@pytest.mark.release
def test_a_step_at_full_size_moves_every_weight():
    config = dataclasses.replace(CONFIG, learners=LearnersConfig(number=1))
    batch = {
        "waveform": draw(2, 1600) / 10,
        "waveform_paddings": np.zeros((2, 1600), "f"),
        "labels": np.array([[1, 45], [2, 3]], np.int32),
        "label_paddings": np.zeros((2, 2), "f"),
    }
    variables, optimizer = initial_parameters(MODEL, 0), recipe.optimizer(config, axis_name=None)
    step = jax.jit(train_step(recipe.loss_function(config, MODEL), optimizer))
    state, metrics = step(init_state(variables, optimizer, jax.random.key(1)), batch)
    assert np.isfinite(metrics["loss"])
    moved = jax.tree.map(
        lambda new, old: np.abs(np.subtract(new, old)).max(), state.params, variables
    )
    # Adam's first step is as long as its rate; weight decay alone moves a hundred times less.
    still = [path for path, distance in named_leaves(moved["params"]) if not distance > 2e-4]
    assert still == ["ctc_output/bias", "ctc_output/kernel"]
