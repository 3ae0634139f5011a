"""The small RNN-T of characters that three papers share: its training, and its word errors.

Each split trains a baseline in float. All other training runs of the split start from one of its
stages, take equally many steps as what they are compared with, and read the same batches.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ... import init_state, speech, train_step
from ..trials import Trials
from . import speakers
from .speed_replicas import BATCH_SIZE, Batch, SpeedReplicas

Variables = dict[str, Any]
Noise = Callable[[jax.Array, Batch, float], Batch]  # of a key, a batch, and the share of steps done

NETWORK = speech.TransducerConfig(
    encoder_layers=2,
    encoder_size=64,
    reduce_after=(0, 1),
    embedding_size=32,
    predictor_size=32,
    joiner_size=48,
    joiner="additive",
    dropout=0.1,
    embedding_dropout=0.05,
    dropconnect=0.0,
)
PEAK_RATE = 1e-2
CTC_WEIGHT = 0.3  # of an auxiliary loss that speeds up the start, as in `gossamer train transducer`
MAX_LABELS = 80  # of a hypothesis; more than 7 s of speech usually have

_FEATURES = 80  # 40 log-mel energies and their deltas
_BLANK_BIAS = 4.0  # Most steps of an alignment are blanks; starting there shortens the training.
# SpecAugment is part of the papers' baselines. Small masks let ours overfit in its few steps.
_MASKS: dict[str, Any] = {
    "num_time_masks": 2,
    "max_time_width": 10,
    "max_time_fraction": 0.05,
    "max_frequency_width": 4,
}
# A frame of 80 ms may bring a whole word. Without a limit, a rare loop of the greedy search inserts
# dozens of words, which outweighs the effects that we look for.
_SYMBOLS_PER_FRAME = 10
_TRAINING_SAMPLE = 4  # every fourth training recording is scored
# The rate is set at each step, so that all runs of a network share one compiled step.
_OPTIMIZER = optax.chain(
    optax.clip_by_global_norm(5.0),
    optax.inject_hyperparams(optax.adamw)(0.0, b2=0.98, weight_decay=0.01),
)


@dataclasses.dataclass(frozen=True)
class Setup:
    """The sizes of the data and of the baseline."""

    generated_speakers: int  # if there is no manifest
    replicas: int  # of the recordings, at random speeds; all are trained on, and all are scored
    shapes: int  # of batches; each costs a compilation
    first_steps: int  # without the papers' regularizers, shared by all runs of a split
    steps: int  # after those


SHORT = Setup(generated_speakers=40, replicas=2, shapes=1, first_steps=200, steps=200)
FULL = Setup(generated_speakers=96, replicas=4, shapes=3, first_steps=300, steps=700)


class Study:
    """The recordings, and the baseline of each split, which is trained when first needed."""

    def __init__(self, setup: Setup, data: str | None, trials: Trials, *, is_pilot: bool = False):
        self.setup = setup
        self.speakers = speakers.load(data, setup.generated_speakers)
        self.vocabulary = self.speakers.corpus.vocabulary
        self.split = functools.cache(functools.partial(self.speakers.split, is_pilot=is_pilot))
        self.trials = trials.of("rnnt", (setup, is_pilot), self.speakers.contents())
        self.model = speech.Transducer(NETWORK, len(self.vocabulary))

    @functools.cached_property
    def replicas(self) -> SpeedReplicas:
        """The features of all recordings."""
        return SpeedReplicas(self.speakers.corpus, self.setup.replicas, self.setup.shapes)

    def baseline(self, number: int) -> Variables:
        """Returns a split's RNN-T without the papers' regularizers."""
        return self.trials.arrays(("baseline", number), lambda: self.train_main_stage(number))

    def train_main_stage(self, number: int, noise: Noise | None = None, seed: int = 1) -> Variables:
        """Trains a split's RNN-T from the end of the shared first steps."""
        start = self.trials.arrays(("first steps", number), lambda: self._train_first_stage(number))
        steps = self.setup.steps
        # The new optimizer gets a short warmup. The rate is held, and then decays to zero.
        rates = PEAK_RATE * np.interp(
            range(steps), [-1, steps / 30, steps / 4, steps], [0, 1, 1, 0]
        )
        return self.train(self.model, start, number, rates, seed, noise)

    def train(
        self,
        model: speech.Transducer,
        variables: Variables,
        number: int,
        rates: np.ndarray,
        seed: int,
        noise: Noise | None = None,
    ) -> Variables:
        """Takes a step of AdamW for each learning rate, on the training speakers of a split."""
        seed = int(np.random.SeedSequence([number, seed]).generate_state(1)[0] >> 1)
        batches = self.replicas.stream(self.split(number).train_indices, seed)
        dropout_key, noise_key = jax.random.split(jax.random.key(seed))
        state = init_state(jax.device_put(variables), _OPTIMIZER, dropout_key)
        take_step = _compile_step(model)
        for step, rate in enumerate(rates.astype(np.float32)):
            batch = next(batches)
            if noise is not None:
                batch = noise(jax.random.fold_in(noise_key, step), batch, step / len(rates))
            inputs = {name: batch[name] for name in ("log_mel", "paddings", "labels")}
            inputs["prefixes"] = batch.get("prefixes", batch["labels"])
            state.opt_state[1].hyperparams["learning_rate"] = rate  # AdamW is second in the chain
            state, _ = jax.block_until_ready(take_step(state, inputs))
        return state.params

    def sample_inputs(self, number: int) -> tuple[Any, ...]:
        """Returns the inputs of one training batch, to initialize or calibrate a network."""
        batch = next(self.replicas.batches(self.split(number).train_indices, replica=0))
        return *jax.jit(assemble)(batch["log_mel"], batch["paddings"]), batch["labels"]

    def count_words(self, number: int) -> np.ndarray:
        """Returns the words ``[speakers]`` that `count_errors` scores."""
        return self.setup.replicas * self.split(number).count_words()

    def count_errors(
        self, model: speech.Transducer, variables: Variables, number: int
    ) -> np.ndarray:
        """Returns the word errors ``[speakers]`` of a split's unseen speakers, in all replicas."""
        split = self.split(number)
        errors = [
            split.count_errors(self._transcribe(model, variables, split.test_indices, replica))
            for replica in range(self.setup.replicas)
        ]
        return np.sum(errors, axis=0)

    def training_wer(self, variables: Variables, number: int) -> float:
        """Returns the float model's WER in percent, on a sample of its training recordings."""
        split, sample = self.split(number), slice(None, None, _TRAINING_SAMPLE)
        heard = self._transcribe(self.model, variables, split.train_indices[sample], replica=0)
        spoken = split.corpus.train.texts[sample]
        return 100 * speech.word_error_rate(spoken, heard, num_samples=1).rate

    def _train_first_stage(self, number: int) -> Variables:
        variables = _initialize(self.model, jax.random.key(number), *self.sample_inputs(number))
        steps = self.setup.first_steps
        rates = PEAK_RATE * np.interp(range(steps), [-1, steps / 5], [0, 1])
        return self.train(self.model, variables, number, rates, seed=0)

    def _transcribe(
        self, model: speech.Transducer, variables: Variables, indices: np.ndarray, replica: int
    ) -> list[str]:
        def decode(batch: Batch) -> jax.Array:
            return _decode(model, variables, batch["log_mel"], batch["paddings"])

        return [self.vocabulary.decode(x) for x in self.replicas.map(decode, indices, replica)]


def assemble(log_mel: jax.Array, paddings: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns the network's input: energies and their deltas, every 20 ms."""
    features, paddings = speech.assemble(log_mel, paddings, stack=1, skip=2)
    return features[..., :_FEATURES], paddings


def search_options(network: Any) -> dict[str, Any]:
    """Returns what `greedy_decode` and `beam_search` need of a bound RNN-T."""
    return {
        "predictor_step": network.predict_step,
        "joiner": network.join,
        "initial_state": network.initial_state(BATCH_SIZE),
        "max_symbols_per_frame": _SYMBOLS_PER_FRAME,
    }


@jax.jit(static_argnums=0)
def _initialize(model: speech.Transducer, key: jax.Array, *inputs: jax.Array) -> Variables:
    variables: Any = model.init(key, *inputs)
    for name in "output", "ctc_output":
        layer = variables["params"][name]
        layer["bias"] = layer["bias"].at[0].set(_BLANK_BIAS)
    return variables


def _make_step(model: speech.Transducer) -> Callable[..., Any]:
    def loss(variables: Variables, batch: Batch, key: jax.Array) -> tuple[jax.Array, Any]:
        mask_key, dropout_key = jax.random.split(key)
        log_mel = speech.spec_augment(mask_key, batch["log_mel"], batch["paddings"], **_MASKS)
        network: Any = model.bind(variables, rngs={"dropout": dropout_key})
        features = assemble(log_mel, batch["paddings"])
        encoded, paddings = network.encode(*features, deterministic=False)
        predicted = network.predict(batch["prefixes"], deterministic=False)

        labels, label_paddings = batch["labels"], jnp.float32(batch["labels"] == 0)
        targets = paddings, labels, label_paddings
        losses = speech.joint_transducer_loss(network.join, encoded, predicted, *targets)
        losses += CTC_WEIGHT * speech.ctc_loss(network.connect(encoded), *targets)
        return losses.sum() / (1 - label_paddings).sum(), {}

    return jax.jit(train_step(loss, _OPTIMIZER))


_compile_step: Any = functools.cache(_make_step)  # Equal models share a program.


@jax.jit(static_argnums=0)
def _decode(
    model: speech.Transducer, variables: Variables, log_mel: jax.Array, paddings: jax.Array
) -> jax.Array:
    network: Any = model.bind(variables)
    encoded = network.encode(*assemble(log_mel, paddings))
    return speech.greedy_decode(*encoded, **search_options(network), max_labels=MAX_LABELS).labels
