"""Training steps and searches of transducers and hybrids, and of their language model."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ...core.quantization.in_layers.sites import deploy_variables
from ...speech.config.hybrid import HybridRun
from ...speech.config.language_model import LanguageModelConfig
from ...speech.config.run import DataConfig, OptimizerConfig, PolicyName, SpeechConfig
from ...speech.config.transducer import PRESETS
from ...speech.decoding.beam import beam_search
from ...speech.decoding.fusion import FusedModels
from ...speech.decoding.greedy import greedy_decode
from ...speech.jobs.transducer import initial_parameters
from ...speech.networks import acoustic, calibration, policies
from ...speech.networks.language_model import LanguageModel
from ...speech.networks.transducer import Transducer
from ...speech.recognizers.transducer import batched_engine, module_transducer
from ...speech.training import frame_targets, language_model, recipe
from ...speech.training.hybrid import frame_loss
from ...speech.training.hybrid.phone_graph import PhoneGraph
from ...speech.training.sparse_loss import sparse_transducer_loss
from .program import Program, step

ROWS, SAMPLES, LABELS, LENGTH, STATES = 16, 32000, 29, 40, 60
_SIZES = dataclasses.replace(PRESETS["tiny"], encoder_layers=1, reduce_after=())


def _sound(key: jax.Array) -> dict[str, jax.Array]:
    waveform = 0.1 * jax.random.normal(key, (ROWS, SAMPLES))
    return {"waveform": waveform, "waveform_paddings": jnp.zeros_like(waveform)}


def _texts(key: jax.Array) -> dict[str, jax.Array]:
    labels = jax.random.randint(key, (ROWS, LENGTH), 1, LABELS)
    return {"labels": labels, "label_paddings": jnp.zeros(labels.shape)}


def _transducer(n: int, policy: PolicyName | None = None, **options: Any) -> Program:
    config = SpeechConfig(model=_SIZES, optimizer=OptimizerConfig(**options))
    model = policies.with_policy(Transducer(_SIZES, LABELS), policy)
    return step(
        recipe.loss_function(config, model),
        lambda key: (initial_parameters(model, seed=0), _sound(key) | _texts(key)),
        n,
    )


def _sparse_loss(n: int) -> Program:
    """A joiner of tokens and durations, whose loops are as long as the data say."""
    size, frames, durations = 32, 50, (0, 1, 2)

    def loss(params: Any, batch: Any, key: jax.Array) -> Any:
        losses = sparse_transducer_loss(
            lambda weight, encoded, predicted: jax.nn.relu(encoded + predicted) @ weight,
            params["weight"],
            params["encoded"],
            params["predicted"],
            jnp.zeros((ROWS, frames)),
            batch["labels"],
            batch["label_paddings"],
            0,
            durations=durations,
        )
        return losses.mean(), {}

    def start(key: jax.Array) -> tuple[Any, ...]:
        shapes = {
            "weight": (size, LABELS + len(durations)),
            "encoded": (ROWS, frames, size),
            "predicted": (ROWS, LENGTH + 1, size),
        }
        return {name: 0.3 * jax.random.normal(key, shapes[name]) for name in shapes}, _texts(key)

    return step(loss, start, n)


def _hybrid(n: int) -> Program:
    """With MMI, on a cycle of states."""
    config, states = HybridRun(mmi=0.5), np.arange(STATES, dtype=np.int32)
    sizes, even = dataclasses.replace(config.model, layers=1), np.ones(STATES, np.float32)
    graph = PhoneGraph(states, even / STATES, np.roll(states, 1), states, even / 2)
    rivals = frame_loss.Rivals(graph, np.log(even / STATES))
    shape = ROWS, frame_targets.num_frames(SAMPLES, config.data.sample_rate)

    def start(key: jax.Array) -> tuple[Any, ...]:
        batch = _sound(key) | {"targets": jax.random.randint(key, shape, 0, STATES)}
        batch["target_paddings"] = jnp.zeros(shape)
        return acoustic.draw(sizes, STATES, key), batch

    return step(frame_loss.loss_function(config, acoustic.network(sizes, STATES), rivals), start, n)


def _language_model(n: int) -> Program:
    model = LanguageModel(LanguageModelConfig(size=128, embedding_size=32), LABELS)
    return step(
        language_model.loss_function(model),
        lambda key: (model.init(key, _texts(key)["labels"]), _texts(key)),
        n,
    )


def _search(search: Callable[..., Any], n: int) -> Program:
    model = Transducer(_SIZES, LABELS)

    def function(params: Any, features: jax.Array) -> Any:
        apply: Callable[..., Any] = functools.partial(model.apply, params)
        return search(
            *apply(features, jnp.zeros(features.shape[:2]), method="encode"),
            predictor_step=functools.partial(apply, method="predict_step"),
            joiner=functools.partial(apply, method="join"),
            initial_state=model.initial_state(len(features)),
        )

    def arguments(key: jax.Array) -> tuple[Any, ...]:
        features = jax.random.normal(key, (4, 100, recipe.NUM_FEATURES))
        return initial_parameters(model, seed=0), features

    return Program(function, arguments)


def _test_set(n: int, *, beam: int, policy: PolicyName | None = None) -> Program:
    """What `evaluate` runs: features, encoder and search, with a density ratio if it has a beam."""
    model = policies.with_policy(Transducer(_SIZES, LABELS), policy)
    lm = policies.with_policy(LanguageModel(LanguageModelConfig(1, 64, 16), LABELS), policy)
    programs = module_transducer.Programs(model.apply)

    def function(params: Any, lm_params: Any, batch: dict[str, jax.Array]) -> Any:
        models = (module_transducer.RowwiseModel(lm),) * 2
        fused = FusedModels(models, (lm_params, lm_params), (0.5, -0.2), 0.3)
        encoded = programs.encode(params, *batched_engine.extract_features(DataConfig(), batch))
        return programs.search(params, *encoded, fused, beam=beam, nbest=beam)

    def arguments(key: jax.Array) -> tuple[Any, ...]:
        params = deploy_variables(model.policy, initial_parameters(model, seed=0))
        labels = jax.ShapeDtypeStruct((1, LENGTH), jnp.int32)
        lm_params = deploy_variables(lm.policy, calibration.draw_variables(lm, key, labels))
        return params, lm_params, jax.tree.map(lambda x: x[:4, : SAMPLES // 4], _sound(key))

    return Program(function, arguments, is_precise=True)


PROGRAMS = {
    "transducer": _transducer,
    "transducer_int4_banded": functools.partial(_transducer, policy="int4_paper", band=8),
    "transducer_sparse_loss": _sparse_loss,
    "hybrid": _hybrid,
    "language_model": _language_model,
    "greedy_search": functools.partial(_search, greedy_decode),
    "beam_search": functools.partial(_search, beam_search),
    "test_set_greedy": functools.partial(_test_set, beam=1),
    "test_set_int4_fused": functools.partial(_test_set, beam=4, policy="int4_bac"),
}
