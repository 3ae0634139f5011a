"""arXiv:2106.04753: spans of training texts explain a classifier better than whole texts.

The lower layers of MiniLM learn the sentiment towards an aspect. Each method ranks the training
texts for each test text. Semantic agreement is the cosine between the test text's span and the
spans of the first ten, for all methods alike, so that none gains from short texts being similar.
"""

import dataclasses
import functools
from collections.abc import Iterator
from typing import Any

import jax
import numpy as np
import optax

from ...core.attribution import faithfulness, stepped_variants, tracin_f
from ...core.guards import extras
from ...core.training import TrainState, init_state, train_step
from ...language.explanation import sketched_scores
from ...language.explanation.spans import FORMULAS, Hidden
from ...language.hub import bert, minilm, text_packing
from .. import claims, figures
from ..claims import Claim, Control, Estimate, over_seeds
from ..trials import Trials, by_key
from . import aspects
from .aspects import Texts

with extras.needed("language"):
    from sklearn.feature_extraction.text import TfidfVectorizer
    from sklearn.metrics.pairwise import cosine_similarity


@dataclasses.dataclass(frozen=True)
class Plan:
    """The sizes of the test."""

    texts: int  # to train on
    queries: int
    seeds: int
    layers: int = 3  # of MiniLM's six
    epochs: int = 3
    variants: int = 2
    subsets: int = 12  # of the test of faithfulness


SHORT = Plan(texts=320, queries=48, seeds=4, layers=2, epochs=3)
FULL = Plan(texts=1024, queries=128, seeds=3)
CAPTION = (
    "Left: semantic agreement between a query's span and the spans of the top ten training texts. "
    "Right: how well the scores predict the effect of further training. Each gray dot is one seed."
)
CHANGED_RULES = (
    "The controls were added after the first results. Claim (a) needs a control, since a score "
    "that ignores spans can beat chance too.",
    "The quick experiment's synthetic task was made easier, and a fourth seed was added, after the "
    "model failed to learn the original task. The full experiment on MAMS is not affected.",
)

TOP = 10
ROWS = 16  # of a batch
_PEAK = 3e-4  # of AdamW's rate
_VARIANT_STEP = 1e-3  # times the gradient of one batch
_FURTHER_STEPS, _FURTHER_SHARE = 2, 0.1  # of the test of faithfulness: steps, and share of the peak
_OPTIMIZER = optax.inject_hyperparams(optax.adamw)(_PEAK, b2=0.98)


class Training:
    """Fine-tunes a classifier; the embeddings of its tokens stay as they are."""

    def __init__(self, model: bert.PretrainedClassifier, texts: Hidden):
        self._model, self._texts = model, texts
        self._tokens = jax.device_put(model.params["encoder"]["tokens"])
        self._step = jax.jit(train_step(self._loss, _OPTIMIZER))

    def start(self, params: Any) -> TrainState:
        """Returns the state from which training begins."""
        encoder = {name: x for name, x in params["encoder"].items() if name != "tokens"}
        return init_state(params | {"encoder": encoder}, _OPTIMIZER, jax.random.key(0))

    def advance(self, state: TrainState, rows: np.ndarray, rate: float) -> TrainState:
        """Takes one step on the texts with the numbers `rows`."""
        state.opt_state.hyperparams["learning_rate"] = np.float32(rate)
        return self._step(state, self.batch(rows))[0]

    def classifier(self, params: Any) -> bert.PretrainedClassifier:
        """Returns the classifier of trained parameters."""
        return self._model._replace(params=_with_tokens(params, self._tokens))

    def batch(self, rows: np.ndarray) -> Any:
        """Returns the argument of `loss` for the texts with the numbers `rows`."""
        ids = [np.trim_zeros(x, "b") for x in self._texts.ids[rows]]
        one_each = [[row] for row in range(len(ids))]  # a row of the batch holds a single text
        packed = text_packing.lay_out(self._model.tokenizer, ids, one_each, aspects.LENGTH)
        return self._tokens, packed.rows, self._texts.label[rows]

    def loss(self, params: Any, batch: Any) -> jax.Array:
        """Returns the mean cross-entropy."""
        tokens, rows, labels = batch
        # [rows, classes], of the only text in each row.
        logits = bert.apply_rows(self._model.network, _with_tokens(params, tokens), rows)[:, 0]
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()

    def _loss(self, params: Any, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
        return self.loss(params, batch), {}


def _with_tokens(params: Any, tokens: jax.Array) -> Any:
    return params | {"encoder": params["encoder"] | {"tokens": tokens}}


def _load_classifier(layers: int, seed: int) -> bert.PretrainedClassifier:
    """Loads MiniLM's lowest layers under a new head."""
    model = bert.with_new_head(minilm.FOLDER, aspects.CLASSES, jax.random.key(seed))
    config = model.network.config
    upper = {f"layer_{number}" for number in range(layers, config.layers)}
    encoder = {name: x for name, x in model.params["encoder"].items() if name not in upper}
    network = model.network.clone(config=dataclasses.replace(config, layers=layers))
    return model._replace(network=network, params=model.params | {"encoder": encoder})


def measure(plan: Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Measures each seed's accuracy, and the agreement and faithfulness of the methods."""
    model = _load_classifier(plan.layers, 0)
    train = aspects.load(data, "train", plan.texts, model.tokenizer)
    test = aspects.load(data, "test", plan.queries, model.tokenizer)
    training = Training(model, train.hidden)

    @functools.cache
    def compare_spans() -> np.ndarray:
        asked, trained = (minilm.embed(minilm.load_minilm(), x.spans) for x in (test, train))
        return asked @ trained.T  # cosines [queries, texts]

    def run(seed: int) -> dict[str, Any]:
        return _test(plan, training, train, test, compare_spans(), seed)

    study = trials.of("spans", plan, [*train.hidden, *test.hidden])
    seeds = study.each("classifiers trained and explained", run, zip(study.seeds(plan.seeds)))
    origin = "generated" if data is None else f"of {data}"
    name = f"{plan.texts:,} training texts and {plan.queries} queries, {origin}"
    return {"data": name} | by_key(seeds)


def _fine_tune(
    plan: Plan, training: Training, generator: np.random.Generator, seed: int
) -> Iterator[tuple[TrainState, float]]:
    """Yields the state after each third of the training, and the sum of the rates of that third."""
    order = np.concatenate([generator.permutation(plan.texts) for _ in range(plan.epochs)])
    batches = order.reshape(-1, ROWS)
    steps = np.arange(len(batches))
    # The rate rises for a tenth of the steps, and then falls linearly.
    rates = _PEAK * np.interp(steps, [-1, len(steps) / 10, len(steps)], [0, 1, 0])
    state = training.start(_load_classifier(plan.layers, seed).params)
    for third in np.array_split(steps, 3):
        for step in third:
            state = training.advance(state, batches[step], float(rates[step]))
        yield state, rates[third].sum()


def _test(
    plan: Plan, training: Training, train: Texts, test: Texts, cosines: np.ndarray, seed: int
) -> dict[str, Any]:
    """Fine-tunes with one seed, and scores how each method ranks the training texts."""
    generator = np.random.default_rng(seed)
    checkpoints = list(_fine_tune(plan, training, generator, seed))
    state, _ = checkpoints[-1]
    model = training.classifier(state.params)
    answers = _logits(model, test.hidden).argmax(axis=1)
    queries = test.hidden._replace(label=answers)  # what is explained is the model's own answer

    # TracInF averages over variants of the final weights, each a step on one random batch away.
    batches = [
        training.batch(x) for x in generator.integers(plan.texts, size=(plan.variants, ROWS))
    ]
    stepped = stepped_variants(training.loss, state.params, batches, step_size=_VARIANT_STEP)
    variants = [training.classifier(params).params for params in stepped]
    plain = sketched_scores.draw_projections(model, seed=seed)
    whitening = sketched_scores.whiten_projections(model, train.hidden)

    def multiply(params: Any, projections: Any = plain) -> np.ndarray:
        at = model._replace(params=params)
        return sketched_scores.multiply_gradients(at, projections, train.hidden, queries)

    spans = sketched_scores.score_formulas(
        model, variants, train.hidden, queries, plain, list(FORMULAS), cosines=False
    )
    is_in_class = answers[:, None] == train.hidden.label[None]
    # Each is [queries, texts].
    scores = {
        "chance": generator.random(is_in_class.shape) * is_in_class,
        # Each checkpoint counts with the learning rates of the steps that led to it.
        "TracIn": sum(
            rate * multiply(training.classifier(x.params).params) for x, rate in checkpoints
        ),
        "TracInF": spans["loss"].whole_texts,
        "influence": multiply(model.params, whitening),
        "whole logits": spans["logit"].whole_texts,
        "logit spans": spans["logit"].spans,
        "mixed spans": spans["mixed"].spans,
        "TracIn++": spans["loss"].spans,
        "retrieval": _match_words(test.spans, train.spans) * is_in_class,
    }
    best = {name: np.argsort(-x, axis=1)[:, :TOP] for name, x in scores.items()}  # [queries, TOP]
    subsets, losses = _train_further(plan, training, state, queries, generator)
    return {
        "accuracy": 100 * np.mean(answers == test.hidden.label),
        "agreement": {name: np.take_along_axis(cosines, x, 1).mean() for name, x in best.items()},
        "faithfulness": {
            name: faithfulness.datamodeling_score(scores[name], subsets, losses).mean()
            for name in ("chance", "TracIn", "TracInF", "influence", "retrieval")
        },
    }


def _match_words(queries: list[str], spans: list[str]) -> np.ndarray:
    """Computes the TF-IDF cosines [Q, N] of spans, for retrieval without gradients.

    Retrieval by MiniLM's embeddings would be no test: they define semantic agreement.
    """
    vectorizer = TfidfVectorizer().fit(spans)
    return cosine_similarity(vectorizer.transform(queries), vectorizer.transform(spans))


def _train_further(
    plan: Plan, training: Training, final: TrainState, queries: Hidden, generator: Any
) -> tuple[np.ndarray, np.ndarray]:
    """Returns random subsets [S, N], and the queries' losses [S, Q] after training on each."""
    subsets, losses = np.zeros((plan.subsets, plan.texts)), []
    for subset in subsets:
        state = final
        for rows in generator.choice(plan.texts, (_FURTHER_STEPS, ROWS), replace=False):
            state = training.advance(state, rows, _FURTHER_SHARE * _PEAK)
            subset[rows] = 1
        logits = _logits(training.classifier(state.params), queries)
        losses.append(optax.softmax_cross_entropy_with_integer_labels(logits, queries.label))
    return subsets, np.array(losses)


def _logits(model: bert.PretrainedClassifier, texts: Hidden) -> np.ndarray:
    return bert.logits_of_ids(model, [np.trim_zeros(ids, "b") for ids in texts.ids])


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the abstract's claims, and whether a lead is due to spans or to gradients at all."""
    score, unmasked = "TracIn++", "TracInF"
    by_chance = "Random scores within the predicted class"
    unfaithful = results["faithfulness"]["chance"]

    def lead(measure: str, method: str, over: str) -> Estimate:
        return over_seeds(np.subtract(results[measure][method], results[measure][over]))

    def agrees_more(letter: str, text: str, rival: str, than: str) -> Claim:
        quantity, function = f"Semantic agreement gain over {than}", sketched_scores.score_spans
        estimate = lead("agreement", score, rival)
        if rival == "chance":  # a score that knows no spans must not beat it too
            case, stand_in = "The same score without span masking", unmasked
        else:
            case, stand_in = by_chance, "chance"
        control = Control(case, lead("agreement", stand_in, rival))
        rule = claims.gain(0.02)
        return Claim(letter, text, function, quantity, estimate, rule, digits=3, control=control)

    return [
        agrees_more(
            "a",
            "Any span of a training text can serve as an explanation.",
            "chance",
            "random spans of the same class",
        ),
        Claim(
            "b",
            "A Hessian-free attribution method is faithful to the model.",
            tracin_f,
            "Rank correlation of TracInF scores with the effect of further training",
            over_seeds(results["faithfulness"]["TracInF"]),
            claims.at_least(0.5),
            digits=2,
            control=Control(by_chance, over_seeds(unfaithful)),
        ),
        Claim(
            "c",
            "The semantic agreement metric matches human judgment better than other metrics.",
            None,
            "Would need a user study",
        ),
        agrees_more("d", "TracIn++ beats TracIn on this metric.", "TracIn", "TracIn"),
        agrees_more("d", "TracIn++ beats influence functions.", "influence", "influence functions"),
        agrees_more(
            "d",
            "The advantage of TracIn++ comes from using spans (our addition).",
            unmasked,
            "the same score without span masking",
        ),
        agrees_more(
            "d",
            "TracIn++ beats plain retrieval (our addition).",
            "retrieval",
            "TF-IDF retrieval",
        ),
        Claim("d", "The advantage holds on several real datasets.", None, "We test one dataset"),
    ]


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    means = ", ".join(f"{name} {np.mean(x):.3f}" for name, x in results["agreement"].items())
    return [
        "Claims (a) and (d) evaluate TracIn++ with loss differences, as in the authors' code. "
        "Retrieval ranks the spans of the predicted class by TF-IDF cosine similarity.",
        "The verdicts apply to this small model and dataset; others may rank the methods "
        "differently.",
        f"Mean semantic agreement (cosine similarity of span embeddings): {means}.",
        "MiniLM's lower layers are fine-tuned for aspect-based sentiment classification, and reach "
        f"{np.mean(results['accuracy']):.0f}% accuracy on the queries. A text's span is the clause "
        "that contains its aspect.",
        "TracInF and TracIn++ average over weight variants, each one gradient step from the final "
        "weights. TracIn uses three checkpoints. Influence functions use K-FAC curvature, which "
        "makes them a stronger baseline than in the authors' code.",
        "To measure faithfulness, the final model takes two more AdamW steps on random training "
        "texts. The sum of their scores should predict the change in a query's loss.",
    ]


def draw(results: dict[str, Any]) -> Any:
    """Draws the agreement and the faithfulness of the methods."""
    titles = "Semantic agreement", "Faithfulness"
    figure, (left, right) = figures.row_of_panels(*titles, width_ratios=(2, 1))
    figures.plot_estimates(left, results["agreement"], "cosine")
    figures.plot_differences(right, results["faithfulness"], "rank correlation")
    for panel in left, right:
        for label in panel.get_xticklabels():
            label.set(rotation=30, horizontalalignment="right")
    return figure
