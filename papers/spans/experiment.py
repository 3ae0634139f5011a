"""One repetition: fine-tune a classifier, and rank its training texts for queries by each method.

Similarity is the cosine between the sentence embeddings of the query's span and of a training span,
for all methods alike, so that none gains from short texts. A ranking gets these measures:

    agreement       the mean similarity of the spans of the first ten training texts
    localization    with two clauses of every training text as candidates: by how much the first ten
                    are more similar to the query's span than the other clauses of their texts
    control         the localization of the ranking that was made for another query
    faithfulness    the rank correlation of the scores with the effect of further training
"""

import dataclasses
import functools
import tempfile
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import optax

from ... import language
from ...core import attribution
from ...core.guards import extras
from ...core.training import TrainState
from ...language.hub import bert, minilm
from ...language.texts.data import Text
from . import aspects, classifier

with extras.needed("language"):
    from sklearn.feature_extraction.text import TfidfVectorizer
    from sklearn.metrics.pairwise import cosine_similarity

TOP = 10
_FURTHER_STEPS = 2  # of the test of faithfulness
_FURTHER_SLOWER = 10  # the peak learning rate over that of those steps
_STEP_ROWS = 16  # texts of each of those steps, and of the step to a variant of the weights

# Scores by the name of their method, [Q, N, 2]: for each query, of the aspect's clause and of
# another clause of each training text. A method that scores whole texts has [Q, N, 1].
Scores = dict[str, np.ndarray]


@dataclasses.dataclass(frozen=True)
class Setup:
    """The sizes of a repetition."""

    texts: int  # to train on, a multiple of the batch size
    recipe: classifier.Recipe = dataclasses.field(default_factory=classifier.Recipe)
    variants: int = 2
    subsets: int = 12  # of the test of faithfulness

    @property
    def steps(self) -> int:
        """The number of steps of a fine-tuning."""
        return self.recipe.epochs * self.texts // self.recipe.batch


class Experiment:
    """The training texts, and the queries of a split in sets that share no sentence."""

    def __init__(self, setup: Setup, data: str | None, split: str, num_query_sets: int):
        self.setup = setup
        pretrained = classifier.load_pretrained(setup.recipe, 0)
        tokenizer = pretrained.tokenizer
        self.train = aspects.load_examples(data, "train", setup.texts, tokenizer)[: setup.texts]
        queries = aspects.load_examples(data, split, num_query_sets, tokenizer)
        self.query_sets = aspects.partition(queries, num_query_sets)
        self._training = classifier.Training(setup.recipe, pretrained, self.train)

        twice = [example for example in self.train for _ in range(2)]
        spans = [span for example in self.train for span in (example.span, example.other_span)]
        self._clauses = [example.words(span) for example, span in zip(twice, spans, strict=True)]
        self._masked = language.mask_spans(
            pretrained, [x.text for x in twice], spans, [x.label for x in twice]
        )

    def contents(self) -> list[str]:
        """Returns all examples as strings, by which a study recognizes its data."""
        return [repr(examples) for examples in (self.train, *self.query_sets)]

    def run(
        self, step_sizes: Sequence[float], runs: Sequence[tuple[int, int]]
    ) -> Iterator[list[dict[str, Any]]]:
        """Yields each run's measures for each step size of TracInF's variants.

        A run is a seed, and the number of its set of queries.
        """
        generators = {seed: np.random.default_rng(seed) for seed, _ in runs}
        for (seed, query_set), trained in zip(runs, self._training.run(generators), strict=True):
            yield self._explain(trained, self.query_sets[query_set], step_sizes, generators[seed])

    def _explain(
        self,
        trained: classifier.Trained,
        queries: Sequence[aspects.Example],
        step_sizes: Sequence[float],
        generator: np.random.Generator,
    ) -> list[dict[str, Any]]:
        final, checkpoints = trained
        model = self._training.model(final.params)

        texts = [query.text for query in queries]
        answers = bert.logits(model, texts).argmax(axis=1)  # what is explained
        masked = language.mask_spans(model, texts, [x.span for x in queries], answers.tolist())
        spans = [query.words(query.span) for query in queries]

        others = {
            **self._score_with_cosines(model, masked),
            "TracIn": self._score_by_tracin(checkpoints, masked),
            "influence": self._score_by_influence(model, texts, answers),
            **self._score_without_model(spans, answers, generator),
        }
        similarity = (_embed(spans) @ self._embeddings.T).reshape(len(queries), -1, 2)
        subsets, losses = self._train_further(final, texts, answers, generator)
        variant_rows = generator.integers(len(self.train), size=(self.setup.variants, _STEP_ROWS))

        strangers = shuffle_within_classes(answers, generator)

        def measure(scores: np.ndarray) -> dict[str, float]:
            of_aspects = scores[:, :, 0]
            correlations = attribution.faithfulness.datamodeling_score(of_aspects, subsets, losses)
            return {
                "agreement": measure_agreement(of_aspects, similarity[:, :, 0]),
                "localization": measure_localization(scores, similarity, answers),
                "control": measure_localization(scores[strangers], similarity, answers),
                "faithfulness": correlations.mean(),
            }

        accuracy = 100 * np.mean(answers == [query.label for query in queries])
        results = []
        for step_size in step_sizes:
            scores = self._score_as_published(final, masked, variant_rows, step_size) | others
            methods = {name: measure(x) for name, x in scores.items()}
            results.append({"queries": len(queries), "accuracy": accuracy, "methods": methods})
        return results

    def _score_as_published(
        self, final: TrainState, queries: Any, variant_rows: np.ndarray, step_size: float
    ) -> Scores:
        """Computes the paper's methods: inner products, averaged over variants of the weights."""
        training = self._training
        batches = [training.batch(rows) for rows in variant_rows]
        stepped = attribution.stepped_variants(
            training.loss, final.params, batches, step_size=step_size
        )
        variants = [training.model(params).params for params in stepped]
        model = training.model(final.params)
        scores = language.score_spans(model, variants, self._masked, queries, cosines=False)
        return {"TracIn++": _by_clause(scores.spans), "TracInF": _by_text(scores.whole_texts)}

    def _score_with_cosines(self, model: bert.PretrainedClassifier, queries: Any) -> Scores:
        """Computes gossamer's default, at the final weights."""
        scores = language.score_spans(model, [model.params], self._masked, queries)
        return {"default": _by_clause(scores.spans), "text cosine": _by_text(scores.whole_texts)}

    def _score_by_tracin(
        self, checkpoints: Sequence[classifier.Checkpoint], queries: Any
    ) -> np.ndarray:
        """Sums inner products over checkpoints, each with the learning rates that led to it."""
        # TracIn masks nothing, and so needs no passes over the masked texts.
        train, queries = (x._replace(masked=x.ids) for x in (self._masked, queries))
        terms = []
        for params, summed_rate in checkpoints:
            model = self._training.model(params)
            scores = language.score_spans(model, [model.params], train, queries, cosines=False)
            terms.append(summed_rate * scores.whole_texts)
        return _by_text(np.stack(terms).sum(axis=0))

    def _score_by_influence(
        self, model: bert.PretrainedClassifier, texts: list[str], answers: np.ndarray
    ) -> np.ndarray:
        """Computes influence functions, from the index that `gossamer explain` uses."""
        corpus = [Text(str(row), x.text, x.label) for row, x in enumerate(self.train)]
        with tempfile.TemporaryDirectory() as folder:
            explainer = language.Explainer(model, corpus, folder=folder)
            return explainer.influence(texts, answers.tolist())[:, :, None]

    def _score_without_model(
        self, spans: list[str], answers: np.ndarray, generator: np.random.Generator
    ) -> Scores:
        """Ranks the training texts of the predicted class by shared words, and at random."""
        is_in_class = (answers[:, None] == [example.label for example in self.train])[:, :, None]
        return {
            "retrieval": is_in_class * _by_clause(match_words(spans, self._clauses)),
            "chance": is_in_class * generator.random(is_in_class.shape),
        }

    def _train_further(
        self, final: TrainState, texts: list[str], answers: np.ndarray, generator: Any
    ) -> tuple[np.ndarray, np.ndarray]:
        """Returns random subsets [S, N], and the queries' losses [S, Q] after training on each."""
        subsets, shape = (
            np.zeros((self.setup.subsets, len(self.train))),
            (_FURTHER_STEPS, _STEP_ROWS),
        )
        batches = np.array(
            [generator.choice(len(self.train), shape, replace=False) for _ in subsets]
        )
        np.put_along_axis(subsets, batches.reshape(len(subsets), -1), 1, axis=1)

        rate, losses = self.setup.recipe.peak_rate / _FURTHER_SLOWER, []
        for params in self._training.branch(final, batches, rate):
            logits = bert.logits(self._training.model(params), texts)
            losses.append(optax.softmax_cross_entropy_with_integer_labels(logits, answers))
        return subsets, np.array(losses)

    @functools.cached_property
    def _embeddings(self) -> np.ndarray:
        return _embed(self._clauses)


def time_one_step(recipe: classifier.Recipe) -> float:
    """Returns the seconds of a step of a fine-tuning; all texts are padded to one length."""
    pretrained = classifier.load_pretrained(recipe, 0)
    examples = aspects.load_examples(None, "train", 1, pretrained.tokenizer)
    return classifier.Training(recipe, pretrained, examples).time_one_step()


def measure_agreement(scores: np.ndarray, similarity: np.ndarray) -> float:
    """Returns the mean similarity [Q, N] of each query's `TOP` spans by their scores [Q, N]."""
    best = np.argsort(-scores, axis=1)[:, :TOP]
    return np.take_along_axis(similarity, best, axis=1).mean()


def measure_localization(scores: np.ndarray, similarity: np.ndarray, classes: np.ndarray) -> float:
    """Returns by how much the top clauses are more similar than the other clauses of their texts.

    Args:
        scores: [Q, N, 2] of two clauses of each text; or [Q, N, 1] of whole texts, which gives 0.
        similarity: [Q, N, 2] of the clauses to the span of each query.
        classes: [Q] of the queries.
    """
    lead = similarity[:, :, 0] - similarity[:, :, 1]  # of the first clause over the second
    # Some clauses resemble all queries of a class. Preferring those must earn nothing.
    for label in np.unique(classes):
        lead[classes == label] -= lead[classes == label].mean(axis=0)
    gain = np.sign(scores[:, :, 0] - scores[:, :, -1]) * lead  # of the clause with the higher score
    return measure_agreement(scores.max(axis=2), gain)


def shuffle_within_classes(classes: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    """Returns for each query the index of a random one of the same class, [Q]."""
    indices = np.arange(len(classes))
    for label in np.unique(classes):
        indices[classes == label] = generator.permutation(indices[classes == label])
    return indices


def match_words(queries: list[str], spans: list[str]) -> np.ndarray:
    """Computes the TF-IDF cosines [Q, N] of spans.

    Retrieval by MiniLM's embeddings would be no test: they define semantic agreement.
    """
    vectorizer = TfidfVectorizer().fit(spans)
    return cosine_similarity(vectorizer.transform(queries), vectorizer.transform(spans))


def _embed(spans: list[str]) -> np.ndarray:
    return minilm.embed(minilm.load_minilm(), spans)


def _by_clause(scores: np.ndarray) -> np.ndarray:
    return scores.reshape(len(scores), -1, 2)


def _by_text(scores: np.ndarray) -> np.ndarray:
    """Keeps one of the two equal scores of each training text."""
    return _by_clause(scores)[:, :, :1]
