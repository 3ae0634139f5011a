"""Training of a text classifier in a run folder.

The loop is that of `core.training`.  Some tokens of each batch are masked at random, so that the
model has seen [MASK] before explanations mask spans.  A few more steps at a small learning rate
then give the variants of the final parameters that TracInF and TracIn++ need.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ...core import learners
from ...core.attribution import Blocks
from ...core.attribution.variants import continued_variants
from ...core.gossip.gossip import MixState
from ...core.guards.texts import visible
from ...core.models import hub
from ...core.runs import checkpoint, data_digest, data_paths, folder_lock, progress, run_folder
from ...core.training import distribute, loop, runner
from ...core.training.numbered_batches import NumberedBatches
from ...core.training.runner import Model, Task, Trained
from ..config import MINILM, LanguageRun
from ..hub import bert, minilm
from ..networks import Classifier
from ..texts import data
from ..texts.tokens import TEXTS
from . import _advice, _reading, classifier, fine_tuning, text_gradients
from .classifier import TrainedClassifier
from .losses import Nll, nll
from .stored_config import upgrade_config

Batch = dict[str, Any]


class Result(NamedTuple):
    """Test metrics of a classifier."""

    accuracy: float  # on the test texts
    majority: float  # share of the largest class among them


@folder_lock.holding("config")
def train(config: LanguageRun) -> Result:
    """Trains, or continues an interrupted run, and packs the final model with its variants.

    An encoder of the hub is written for transformers instead, into the run's folder "model".

    Returns:
        Accuracy on the test texts, or on dev where there are none.

    Raises:
        ValueError: if an option is out of range, the corpus cannot be read or the folder belongs to
            another run.
        FloatingPointError: if training diverged.
    """
    config.check()
    config = _reading.as_begun(config)
    config = runner.as_begun(config, config.folder)
    if config.has_hub_encoder:
        return _fine_tune(config)
    config = dataclasses.replace(config, peak_learning_rate=choose_learning_rate(config))
    runner.check_run(config, config.folder, upgrade=upgrade_config)
    columns = config.columns
    corpus = data.load_corpus(config.corpus, columns=columns)
    if config.max_length is None:
        length = _reading.make_tokenizer(config, corpus).max_length
        config = dataclasses.replace(config, max_length=length)
    folder = _open_run(config, corpus)
    if config.encoder == "minilm" and runner.is_new(folder):
        run_folder.note_revisions(folder, hub.pinned_revisions(minilm.FOLDER))
    start = initial_classifier(config, corpus)
    examples = data.as_arrays(corpus.train, start.tokenizer)
    _report(config, corpus, _reading.describe(corpus, examples["ids"], start.tokenizer))

    def validate(model: Model) -> dict[str, float]:
        held_out = data.as_arrays(corpus.dev, start.tokenizer)
        logits = classifier.predict_ids(start.model, model.params, held_out["ids"])
        return {"accuracy": float(np.mean(logits.argmax(1) == held_out["label"]))}

    loss = loss_function(start.model, config.masked, start.tokenizer.mask_id)
    task = _task(config, loss, start.params, examples, validate if corpus.dev else None)
    add_learner_axis(config, start, folder)
    run = runner.train(task, config, folder)
    with progress.Amount(
        len(corpus.train), "lengths of gradients", console=runner.console()
    ) as amount:
        blocks = Blocks(
            config.batch_size, report=lambda done, of: amount.report(done), padding=TEXTS
        )
        norms = text_gradients.norms(Nll(start.model), run.model.params, examples, blocks)
    final = _one_learner(config, start, run)
    trained = start._replace(
        params=final.params,
        variants=make_variants(config, start, final, examples),
        gradient_norms=norms,
    )
    runner.write_once(lambda: classifier.save(folder / classifier.PACKED, trained, columns))
    result = measure(trained, corpus.test or corpus.dev)
    runner.write_result(folder / "result.json", result._asdict(), run.seconds)
    return result


def _fine_tune(config: LanguageRun) -> Result:
    """Fine-tunes an encoder of the hub; its explanations need no variants, so none are made."""
    columns = config.columns
    corpus = data.load_corpus(config.corpus, columns=columns)
    start = fine_tuning.initial_classifier(config, corpus)
    config = dataclasses.replace(
        config,
        max_length=start.tokenizer.max_length,
        truncation_side=start.tokenizer.truncation_side,
        peak_learning_rate=choose_learning_rate(config, start.network.config.size),
    )
    runner.check_run(config, config.folder, upgrade=upgrade_config)
    folder = _open_run(config, corpus)
    if runner.is_new(folder):
        run_folder.note_revisions(folder, bert.open_files(config.encoder)[0].describe_revisions())
    _report(config, corpus, fine_tuning.describe(start, corpus))

    def accuracy(model: Model, texts: list[data.Text]) -> dict[str, float]:
        return {"accuracy": fine_tuning.accuracy(start._replace(params=model.params), texts)}

    special = start.tokenizer.mask_id, start.tokenizer.end_id
    loss = fine_tuning.loss_function(start.network, config.masked, *special)
    examples = fine_tuning.as_arrays(corpus.train, start)
    validate = functools.partial(accuracy, texts=corpus.dev) if corpus.dev else None
    run = runner.train(_task(config, loss, start.params, examples, validate), config, folder)
    trained = start._replace(params=run.model.params)
    runner.write_once(lambda: fine_tuning.save(folder, trained, config.corpus, corpus, columns))
    tested = corpus.test or corpus.dev
    result = Result(**accuracy(run.model, tested), majority=_majority(tested))
    runner.write_result(folder / "result.json", result._asdict(), run.seconds)
    return result


def _open_run(config: LanguageRun, corpus: data.Corpus) -> Path:
    """Opens the run's folder, and notes there where its table lies."""
    folder = runner.open_run(config, config.folder, _digest(corpus), upgrade=upgrade_config)
    data_paths.note(folder, config.corpus)
    return folder


def _report(config: LanguageRun, corpus: data.Corpus, description: Iterable[str]) -> None:
    """Prints the description of a run's texts, and advice, on standard error."""
    advice = *_advice.on_splits(corpus), *_advice.on_steps(config, len(corpus.train))
    for remark in (*description, *advice):
        runner.console().out(visible(remark), highlight=False)


def _task(
    config: LanguageRun,
    loss: Any,
    params: Any,
    examples: Batch,
    validate: Callable[[Model], Any] | None,
) -> Task:
    number = config.learners.number
    return Task(
        loss=loss,
        params=params,
        optimizer=optimizer(config),
        schedule=_schedule(config),
        batches=TextBatches(examples, config.batch_size, num_learners=number, seed=config.seed),
        num_steps=config.steps,
        num_parts=config.microbatches,
        validate=validate,
        validate_every=config.validate_every,
    )


def _digest(corpus: data.Corpus) -> data_digest.Digests:
    """Digests of a run's texts."""
    splits = {"training texts": corpus.train, "dev texts": corpus.dev, "test texts": corpus.test}
    parts = {name: [(text.text, text.label) for text in texts] for name, texts in splits.items()}
    return data_digest.digest({"classes": corpus.classes, **parts})


def initial_classifier(config: LanguageRun, corpus: data.Corpus) -> TrainedClassifier:
    """The classifier before training; its variants are the parameters themselves."""
    tokenizer = _reading.make_tokenizer(config, corpus)
    # The pretrained MiniLM has fixed sizes; its weights replace the random encoder below.
    if config.encoder == "minilm":
        sizes = dataclasses.replace(MINILM, dropout=config.model.dropout)
    else:
        sizes = dataclasses.replace(config.model, max_length=tokenizer.max_length)
    model = Classifier(sizes, len(tokenizer.vocabulary), len(corpus.classes))
    init: Callable[..., Any] = jax.jit(model.init)
    ids = jnp.ones((1, tokenizer.max_length), jnp.int32)
    params = init(jax.random.key(config.seed), ids)["params"]
    if config.encoder == "minilm":
        params = params | {"encoder": minilm.load_minilm().params}
    # Placeholders: the norms of the training texts' gradients are known only after training.
    norms = np.ones(len(corpus.train), np.float32)
    return TrainedClassifier(
        sizes,
        corpus.classes,
        tokenizer,
        params,
        variants=[params],
        gradient_norms=norms,
        corpus=_absolute_corpus(config.corpus),
        texts=data.digest(corpus.train),
    )


def make_step(
    config: LanguageRun, start: TrainedClassifier, schedule: optax.Schedule
) -> tuple[Callable[[Any, Batch], tuple[Any, Any]], loop.TrainState]:
    """The jitted training step of one learner and the state before it."""
    loss = loss_function(start.model, config.masked, start.tokenizer.mask_id)
    rule = _rule(config, schedule)
    state = loop.init_state(start.params, rule, jax.random.key(config.seed + 1))
    return jax.jit(loop.train_step(loss, rule)), state


def optimizer(config: LanguageRun) -> optax.GradientTransformation:
    """AdamW and what the learners exchange, as one optax chain."""
    return distribute.learner_optimizer(
        lambda rate, optimizers=distribute.OPTAX: _rule(config, rate(), optimizers),
        lambda: _schedule(config),
        config.learners,
        config.compression,
        num_steps=config.steps,
    )


def choose_learning_rate(config: LanguageRun, pretrained_size: int = MINILM.size) -> float:
    """Returns a run's peak learning rate, or the default for its encoder's hidden size."""
    if config.peak_learning_rate is not None:
        return config.peak_learning_rate
    if config.encoder == "small":
        return 2e-3
    # The rate from scratch would undo the pretraining. This one is 4e-5 for BERT-base, within the
    # range of 2e-5 to 5e-5 that BERT's paper recommends.
    return 0.03 / pretrained_size


def _schedule(config: LanguageRun) -> optax.Schedule:
    return optax.cosine_onecycle_schedule(config.steps, choose_learning_rate(config))


def _rule(
    config: LanguageRun,
    rate: optax.ScalarOrSchedule,
    optimizers: distribute.Optimizers = distribute.OPTAX,
) -> optax.GradientTransformation:
    """The optimizer of one learner."""
    return optax.chain(
        optax.clip_by_global_norm(1.0),
        optimizers.adamw(rate, b2=0.98, weight_decay=config.weight_decay),
    )


def _one_learner(config: LanguageRun, start: TrainedClassifier, run: Trained) -> loop.TrainState:
    """A single learner's state to continue from: mean weights, and mean moments of Adam."""

    def is_adam(node: Any) -> bool:
        return isinstance(node, optax.ScaleByAdamState)

    _, state = make_step(config, start, optax.constant_schedule(0.0))
    step = jnp.full_like(state.step, config.steps)
    if config.compression.adapts_optimizer:  # which keeps no moments of compressed arrays
        return state._replace(params=run.model.params, step=step)
    learned = next(filter(is_adam, jax.tree.leaves(run.state.opt_state, is_leaf=is_adam)))
    mu, nu = learners.average((learned.mu, learned.nu))
    opt_state = jax.tree.map(
        lambda node: node._replace(count=step, mu=mu, nu=nu) if is_adam(node) else node,
        state.opt_state,
        is_leaf=is_adam,
    )
    return state._replace(params=run.model.params, opt_state=opt_state, step=step)


def add_learner_axis(config: LanguageRun, start: TrainedClassifier, folder: Path) -> None:
    """Upgrades the newest checkpoint of an old run: adds the learner axis and the gossip state."""
    if "learners" in run_folder.read_config(folder) or runner.is_new(folder):
        return
    _, template = make_step(config, start, _schedule(config))
    with contextlib.suppress(ValueError):  # it has been rewritten
        step, state, metadata = checkpoint.restore(folder / "checkpoints", template) or (0, 0, 0)
        rows = jax.tree.map(lambda x: x[None], state)
        link = MixState(step=rows.step)
        upgraded = rows._replace(opt_state=(rows.opt_state, link))
        checkpoint.save(folder / "checkpoints", step, upgraded, metadata)


def loss_function(model: Classifier, masked: float, mask_id: int) -> Callable[..., Any]:
    """``loss(params, batch, key)``: mean -log p of the labels, with tokens masked at random."""

    def loss(params: Any, batch: Batch, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
        mask_key, dropout_key = jax.random.split(key)
        ids = batch["ids"]
        # Special tokens, which precede [MASK] in every vocabulary here, are never masked.
        chosen = jax.random.bernoulli(mask_key, masked, ids.shape) & (ids > mask_id)
        logits = model.apply(
            {"params": params},
            jnp.where(chosen, mask_id, ids),
            deterministic=False,
            rngs={"dropout": dropout_key},
        )
        logits = jnp.asarray(logits)
        correct = jnp.mean(logits.argmax(-1) == batch["label"])
        return jnp.mean(jax.vmap(nll)(logits, batch)), {"accuracy": correct}

    return loss


def make_variants(
    config: LanguageRun, start: TrainedClassifier, final: loop.TrainState, examples: Batch
) -> list[Any]:
    """Parameters near the final ones, by continued training at a small learning rate."""
    schedule = optax.constant_schedule(choose_learning_rate(config) / 50)
    step, state = make_step(config, start, schedule)
    # The optimizer's moments are kept: new ones would take large first steps.
    state = state._replace(params=final.params, opt_state=final.opt_state, step=final.step)
    batches = draw_batches(examples, config.batch_size, seed=config.seed + 1)
    return continued_variants(
        step, state, batches, number=config.variants, spacing=config.variant_spacing
    )


class TextBatches(NumberedBatches):
    """Endless batches, reshuffled each epoch.

    Args:
        examples: see `data.as_arrays`.
        batch_size: rows over all learners; fewer where there are fewer examples.
        num_learners: size of the leading axis.
        seed: of the order.
    """

    def __init__(self, examples: Batch, batch_size: int, *, num_learners: int = 1, seed: int = 0):
        self._examples, self._learners, self._seed = examples, num_learners, seed
        self._number = len(examples["label"])
        # Rounded down, so that every learner gets the same number of rows.
        self._size = min(batch_size, self._number) // num_learners * num_learners
        if not self._size:
            raise ValueError(
                f"`learners.number` must not exceed the {self._number} training texts, got "
                f"{num_learners}."
            )
        # The number and the shuffled order of the last epoch that was used; none yet.
        self._epoch: tuple[int, np.ndarray] = (-1, np.arange(0))

    def load(self, number: int) -> Batch:
        """See `NumberedBatches.load`."""
        epoch, place = divmod(number, self._number // self._size)
        if self._epoch[0] != epoch:
            generator = np.random.default_rng(self._seed)
            orders = (generator.permutation(self._number) for _ in range(epoch + 1))
            *_, order = orders
            self._epoch = epoch, order
        rows = self._epoch[1][place * self._size :][: self._size].reshape(self._learners, -1)
        return {name: leaf[rows] for name, leaf in self._examples.items()}


def draw_batches(examples: Batch, batch_size: int, *, seed: int) -> Iterator[Batch]:
    """The batches of one learner, without the axis of learners; see `TextBatches`."""
    for batch in TextBatches(examples, batch_size, seed=seed):
        yield {name: rows[0] for name, rows in batch.items()}


def measure(trained: TrainedClassifier, texts: list[data.Text]) -> Result:
    """Accuracy on texts."""
    labels = np.array([text.label for text in texts])
    predicted = classifier.predict(trained, [text.text for text in texts]).argmax(1)
    return Result(float(np.mean(predicted == labels)), _majority(texts))


def _majority(texts: list[data.Text]) -> float:
    """The share of the largest class among texts: the accuracy of always guessing it."""
    return float(np.bincount([text.label for text in texts]).max() / len(texts))


def _absolute_corpus(corpus: str) -> str:
    """A corpus name that is independent of the working directory."""
    return corpus if corpus in data.CORPORA else str(Path(corpus).resolve())
