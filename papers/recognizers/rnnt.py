"""The RNN-T of characters that three papers share: its training, and its word errors.

Each split trains a baseline in float. All other training runs of the split start from one of its
stages, take equally many steps as what they are compared with, and read the same batches.
"""

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ... import init_state, quantize, speech, train_step
from ..mapped_runs import map_runs
from ..timing import time_step
from ..trials import Trials
from . import speakers
from .speed_replicas import BATCH_SIZE, SPEEDS, Batch, SpeedReplicas

Variables = dict[str, Any]
Noise = Callable[[jax.Array, Batch, Any], Batch]  # of a key, a batch and a run's aids; hashable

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
_MICROBATCH = 128  # recordings; the largest batch of the papers' network would not fit an H100
_TIMED_ON_A_CPU = 2  # recordings
_TIMED_LABELS = 30  # the alphabet of English, with the blank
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
    network: speech.TransducerConfig = NETWORK
    batch: int = BATCH_SIZE  # recordings
    peak_rate: float = 1e-2


SHORT = Setup(generated_speakers=40, replicas=2, shapes=1, first_steps=200, steps=200)
FULL = Setup(generated_speakers=96, replicas=4, shapes=3, first_steps=300, steps=700)
# The scales have one shape, since mapped runs would compute a step of each.
MEDIUM = Setup(
    generated_speakers=96,
    replicas=4,
    shapes=1,
    first_steps=2000,
    steps=8000,
    network=speech.TransducerConfig.preset("small"),
    batch=32,
    peak_rate=2e-3,
)


def as_in_paper(number: str, batch: int, peak_rate: float) -> Setup:
    """Returns the setup with a paper's network, batch and rate, for twice the steps of `MEDIUM`."""
    recipe = {"network": speech.TransducerConfig.preset(number), "peak_rate": peak_rate}
    return dataclasses.replace(MEDIUM, first_steps=4000, steps=16_000, batch=batch, **recipe)


class Run(NamedTuple):
    """What may differ between the runs that are trained together."""

    split: int
    start: Variables
    rates: np.ndarray  # [steps] learning rates
    aids: Any = None  # arrays that the noise needs, such as the weights of a language model


class Study:
    """The recordings, and the baseline of each split, which is trained when first needed."""

    def __init__(self, setup: Setup, data: str | None, trials: Trials, *, is_pilot: bool = False):
        self.setup = setup
        self.speakers = speakers.load(data, setup.generated_speakers)
        self.vocabulary = self.speakers.corpus.vocabulary
        self.split = functools.cache(functools.partial(self.speakers.split, is_pilot=is_pilot))
        self.trials = trials.of("rnnt", (setup, is_pilot), self.speakers.contents())
        self.model = speech.Transducer(setup.network, len(self.vocabulary))

    @functools.cached_property
    def replicas(self) -> SpeedReplicas:
        """The features of all recordings."""
        return SpeedReplicas(self.speakers.corpus, self.setup.replicas, self.setup.shapes)

    def baselines(self, numbers: Sequence[int]) -> list[Variables]:
        """Returns the RNN-Ts of some splits, without the papers' regularizers."""
        return self.trials.arrays_of_each("baseline", self.train_main_stage, numbers)

    def baseline(self, number: int) -> Variables:
        """Returns the baseline of one split."""
        return self.baselines([number])[0]

    def train_main_stage(
        self,
        numbers: Sequence[int],
        seed: int = 1,
        noise_at: Callable[[float], Noise | None] | None = None,
        aids_of: Callable[[int], Any] = lambda _: None,
    ) -> list[Variables]:
        """Trains from the end of each split's shared first steps; for the noise see `train`."""
        starts = self.trials.arrays_of_each("first steps", self._train_first_stage, numbers)
        steps = self.setup.steps
        # The new optimizer gets a short warmup. The rate is held, and then decays to zero.
        rates = self.setup.peak_rate * np.interp(
            range(steps), [-1, steps / 30, steps / 4, steps], [0, 1, 1, 0]
        )
        runs = [Run(x, start, rates, aids_of(x)) for x, start in zip(numbers, starts, strict=True)]
        return self.train(self.model, runs, seed, noise_at)

    def train(
        self,
        model: speech.Transducer,
        runs: Sequence[Run],
        seed: int,
        noise_at: Callable[[float], Noise | None] | None = None,
        batch: int | None = None,
    ) -> list[Variables]:
        """Takes a step of AdamW for each of a run's learning rates; all runs have equally many.

        Args:
            model: the network, in float or quantized.
            runs: what is trained, and on which split's training speakers.
            seed: of the batches, masks and dropout.
            noise_at: gives the noise, if any, after a share of the steps.
            batch: number of recordings, if not that of the setup.
        """
        steps = len(runs[0].rates)
        # Plans of one length let all stages of a network share their compiled program.
        length = max(steps, self.setup.first_steps, self.setup.steps)
        states, plans = [], []
        for run in runs:
            own_seed = int(np.random.SeedSequence([run.split, seed]).generate_state(1)[0] >> 1)
            indices = self.split(run.split).train_indices
            batches = self.replicas.schedule(indices, own_seed, length, batch or self.setup.batch)
            dropout_key, noise_key = jax.random.split(jax.random.key(own_seed))
            states.append(init_state(jax.device_put(run.start), _OPTIMIZER, dropout_key))
            plans.append((*batches, np.resize(np.float32(run.rates), length), noise_key))

        # Noise may change the shapes, so each phase with other noise is a program of its own.
        phases = itertools.groupby(range(steps), lambda x: noise_at and noise_at(x / steps))
        for noise, phase in phases:
            numbers = list(phase)
            shared = self.replicas.on_device, np.int32([numbers[0], numbers[-1] + 1])
            aids = [run.aids if noise else None for run in runs]
            inputs = zip(states, plans, aids, strict=True)
            states = list(map_runs(take_steps, inputs, shared, model=model, noise=noise))
        return [state.params for state in states]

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

    def _train_first_stage(self, numbers: Sequence[int]) -> list[Variables]:
        steps = self.setup.first_steps
        rates = self.setup.peak_rate * np.interp(range(steps), [-1, steps / 5], [0, 1])
        runs = [
            Run(x, _initialize(self.model, jax.random.key(x), *self.sample_inputs(x)), rates)
            for x in numbers
        ]
        return self.train(self.model, runs, seed=0)

    def _transcribe(
        self, model: speech.Transducer, variables: Variables, indices: np.ndarray, replica: int
    ) -> list[str]:
        def decode(batch: Batch) -> jax.Array:
            return _decode(model, variables, batch["log_mel"], batch["paddings"])

        return [self.vocabulary.decode(x) for x in self.replicas.map(decode, indices, replica)]


def time_one_step(network: speech.TransducerConfig, batch: int, policy: str | None = None) -> float:
    """Returns the seconds of a step on the longest recordings, in float or under a policy."""
    model: Any = speech.Transducer(network, _TIMED_LABELS)
    model = quantize(model, policy) if policy else model
    step = jax.jit(_make_step(model, batch))

    def prepare(rows: int) -> Any:
        example = make_longest_batch(rows)
        inputs = *assemble(example["log_mel"], example["paddings"]), example["labels"]
        variables = _initialize(model, jax.random.key(0), *(x[:1] for x in inputs))
        state = init_state(variables, _OPTIMIZER, jax.random.key(0))
        return functools.partial(step, state, example | {"prefixes": example["labels"]})

    return time_step(prepare, batch, _TIMED_ON_A_CPU)


def make_longest_batch(rows: int) -> Batch:
    """Returns a batch of random energies, as long as the longest recording at the lowest speed."""
    frames = math.ceil(100 * speakers.LONGEST_SECONDS / min(SPEEDS))  # of 10 ms
    return {
        "log_mel": jax.random.normal(jax.random.key(0), (rows, frames, _FEATURES // 2)),
        "paddings": jnp.zeros((rows, frames)),
        "labels": jnp.ones((rows, MAX_LABELS), int),
    }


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


def take_steps(run: Any, shared: Any, *, model: speech.Transducer, noise: Noise | None) -> Any:
    """Returns a run's state after the steps of a phase; `Study.train` prepares the arguments."""
    state, (shapes, rows, rates, noise_key), aids = run
    buckets, (first, stop) = shared
    take_step = _make_step(model, batch_size=rows.shape[1])

    def step(number: jax.Array, state: Any) -> Any:
        def train_on(batch: Batch, state: Any) -> Any:
            if noise is not None:
                batch = noise(jax.random.fold_in(noise_key, number), batch, aids)
            return take_step(state, {"prefixes": batch["labels"]} | batch)[0]

        # Mapped runs meet different shapes in one step, and then compute all branches. The rows
        # are taken outside of these, where the data set would be copied for each run.
        batches = jax.tree.map(lambda x: x.take(rows[number], axis=0, mode="clip"), buckets)
        branches = [functools.partial(train_on, batch) for batch in batches]
        opt_state = optax.tree.set(state.opt_state, learning_rate=rates[number])
        return jax.lax.switch(shapes[number], branches, state._replace(opt_state=opt_state))

    return jax.lax.fori_loop(first, stop, step, state)


def _make_step(model: speech.Transducer, batch_size: int) -> Callable[..., Any]:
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

    return train_step(loss, _OPTIMIZER, num_parts=math.ceil(batch_size / _MICROBATCH))


@jax.jit(static_argnums=0)
def _decode(
    model: speech.Transducer, variables: Variables, log_mel: jax.Array, paddings: jax.Array
) -> jax.Array:
    network: Any = model.bind(variables)
    encoded = network.encode(*assemble(log_mel, paddings))
    return speech.greedy_decode(*encoded, **search_options(network), max_labels=MAX_LABELS).labels
