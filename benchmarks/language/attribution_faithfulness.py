"""Compares training data attribution methods on agreement, faithfulness and cost.

    python benchmarks/language/attribution_faithfulness.py --corpus sentiment --seeds 5
    python benchmarks/language/attribution_faithfulness.py --corpus questions --seeds 5
    python benchmarks/language/attribution_faithfulness.py --encoder minilm --seeds 1 --queries 20

For each seed a one-layer Transformer is trained on 400 texts (`--texts`), of which a tenth have a
wrong label, in eight passes, and 16 test texts are explained.  With `--encoder minilm` the encoder
is a pretrained one of 22 million parameters, trained on in two passes; what would take days with
it is left out.  It prints means with their standard errors, over the seeds or, of the LDS of a
single seed, over the queries:

    Sag       mean cosine of MiniLM embeddings of a test text and its five first training texts
    LDS       rank correlation with the losses after training on random halves
    removal   rise of a test text's loss without the first 5% of its training texts
    AUC       of finding the wrong labels by what the method says of a text about itself
    seconds   for 1,000 training texts and all queries; with MiniLM, compiling included
    MB        by which the process grew meanwhile at most

"TracIn++" explains the most important span of a test text, and a training text has the score of its
clause with the largest one; Sag of the spans themselves stands in rows of their own.
"mixed spans" ranks likewise, with the logit instead of the loss for the test text's span.

Solvers that do not converge are left out, and say why.  Each seed's results are a line in the file
given by --results, and the losses after training on halves lie beside it; the same command goes on
from there.  Lines of other options are left alone.  `--subsets 0` trains nothing again.
"""

import argparse
import ctypes
import functools
import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import scipy.stats
from attribution_methods import CONFIG, METHODS, OPTIMIZER, SUSPICIONS, Problem, span_scores

from gossamer.benchmarks.analysis import agreement
from gossamer.benchmarks.analysis.agreement import semantic_agreement
from gossamer.core import attribution
from gossamer.core.attribution import faithfulness
from gossamer.core.attribution.blocks import fingerprint
from gossamer.core.files import whole_file
from gossamer.core.training import host_memory
from gossamer.language import config
from gossamer.language.classification import losses
from gossamer.language.hub import minilm
from gossamer.language.networks import Classifier
from gossamer.language.texts import data, tokens

BATCH, REMOVED = 32, 0.05
VOCABULARY = 2004  # embeddings; the same for all seeds, which thus share compiled programs
COLUMNS = ("Sag", "LDS", "removal", "AUC", "seconds", "MB")


class Recipe(NamedTuple):
    """How a classifier is trained, and what can be asked of it."""

    build: Callable  # (training texts, corpus, key) -> tokenizer, model, first parameters
    optimizer: optax.GradientTransformation
    passes: int
    methods: tuple[str, ...]
    large: bool  # whether it is too large to run a method twice, or to retrain for each query
    suspects: tuple[str, ...]  # methods that look for wrong labels


def build_small(texts, corpus, key):
    tokenizer = tokens.Tokenizer(tokens.count_vocabulary(texts, size=2000), CONFIG.max_length)
    model = Classifier(CONFIG, VOCABULARY, len(corpus.classes))
    params = jax.jit(model.init)(key, jnp.ones((1, CONFIG.max_length), int))["params"]
    return tokenizer, model, params


def build_pretrained(texts, corpus, key):
    """MiniLM without the embeddings of tokens that no text has, whose gradients are zero."""
    encoder = minilm.load_minilm()
    pieces = encoder.tokenizer
    read = [pieces.encode(text).ids for text in (*texts, *(query.text for query in corpus.test))]
    kept = np.unique(np.concatenate([np.arange(pieces.mask_id + 1), *read]))
    tokenizer = tokens.Tokenizer([pieces.vocabulary[n] for n in kept], CONFIG.max_length)
    model = Classifier(config.MINILM, len(kept), len(corpus.classes))
    params = jax.jit(model.init)(key, jnp.ones((1, CONFIG.max_length), int))["params"]
    weights = encoder.params | {"tokens": encoder.params["tokens"][kept]}
    return tokenizer, model, params | {"encoder": weights}


COSTLY = ("IF, CG", "IF, LiSSA", "IF, Arnoldi", "metagradient")
RECIPES = {
    "small": Recipe(build_small, OPTIMIZER, 8, tuple(METHODS), False, tuple(SUSPICIONS)),
    "minilm": Recipe(
        build_pretrained,
        optax.adam(1e-4),
        2,
        tuple(method for method in METHODS if method not in COSTLY),
        True,
        ("gradient dot", "TracIn", "representer"),
    ),
}


def main():
    parser = argparse.ArgumentParser(description="Agreement and faithfulness of explanations.")
    parser.add_argument("--corpus", default="sentiment")
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--texts", type=int, default=400)
    parser.add_argument("--queries", type=int, default=16)
    parser.add_argument("--subsets", type=int, default=48)
    parser.add_argument("--encoder", choices=RECIPES, default="small")
    parser.add_argument("--only", nargs="+", choices=METHODS, help="methods; all by default")
    parser.add_argument("--results", type=Path, help="by default faithfulness-CORPUS.jsonl")
    options = parser.parse_args()
    path = options.results or Path(f"faithfulness-{Path(options.corpus).stem}.jsonl")
    lines = [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []
    names = ("texts", "queries", "subsets", "encoder", "only")
    sizes = {name: getattr(options, name) for name in names}
    usual = {name: parser.get_default(name) for name in sizes}  # for lines that omit them
    done = [line for line in lines if {name: (usual | line)[name] for name in sizes} == sizes]
    host_memory.keep_freed_memory()
    corpus = data.load_corpus(options.corpus)
    compiled: set[str] = set()
    for seed in range(len(done), options.seeds):
        start = time.perf_counter()
        record = sizes | run_seed(corpus, seed, options, path.with_suffix(".halves"), compiled)
        done.append(record)
        with path.open("a") as file:
            file.write(json.dumps(record) + "\n")
        print(
            f"seed {seed}: test accuracy {record['accuracy']:.2f}, "
            f"{time.perf_counter() - start:.0f} s",
            flush=True,
        )
    print_table(done)


def print_table(done: list[dict]) -> None:
    accuracies = [line["accuracy"] for line in done]
    print(f"accuracy on all test texts {np.mean(accuracies):.3f}")
    print(f"{'':<18}" + "".join(f"{column:>18}" for column in COLUMNS))
    for method in done[0]["methods"]:
        cells = [
            summarize([line["methods"][method].get(name) for line in done]) for name in COLUMNS
        ]
        print(f"{method:<18}" + "".join(f"{cell:>18}" for cell in cells))


def summarize(seeds: list) -> str:
    """Mean and standard error of what each seed found, a number or one for each query."""
    if None in seeds:
        return "-"
    values = np.ravel(seeds) if len(seeds) == 1 else [np.mean(of_seed) for of_seed in seeds]
    error = f" ± {scipy.stats.sem(values):.3f}" if len(values) > 1 else ""
    return f"{np.mean(values):.3f}{error}"


def run_seed(
    corpus: data.Corpus, seed: int, options: argparse.Namespace, folder: Path, compiled: set[str]
) -> dict:
    recipe, texts = RECIPES[options.encoder], options.texts
    problem, accuracy, wrong = prepare(corpus, seed, texts, options.queries, recipe)
    halves = faithfulness.draw_subsets(jax.random.key(seed), options.subsets, texts, 0.5)
    after = np.array([losses_of_half(problem, recipe, half, folder) for half in halves])
    by_method = {}
    for method in options.only or recipe.methods:
        explain = functools.partial(METHODS[method], problem)
        try:
            if method not in compiled and not recipe.large:
                explain()
                compiled.add(method)
            scores, seconds, megabytes = measure(explain)
        except FloatingPointError as error:  # of a solver that does not converge
            print(f"  {method} is left out: {error}", flush=True)
            by_method[method] = {}
            continue
        row = by_method[method] = {
            "Sag": semantic_agreement(*problem.embedded, scores),
            "seconds": 1000 * seconds / texts,
            "MB": megabytes,
        }
        if options.subsets:
            row["LDS"] = faithfulness.datamodeling_score(scores, halves, after).tolist()
        if options.subsets and not recipe.large:
            without = faithfulness.removal_weights(scores, round(REMOVED * texts))
            whole = retrain(problem, recipe, np.ones((1, texts)))[0]
            row["removal"] = float(np.mean(np.diag(retrain(problem, recipe, without)) - whole))
        if method in recipe.suspects:
            row["AUC"] = faithfulness.mislabel_auc(SUSPICIONS[method](problem), wrong)
        print(f"  {method}:", *(f"{name} {np.mean(x):.3f}" for name, x in row.items()), flush=True)
    if "TracIn++" in by_method and not recipe.large:
        by_method |= agree_by_span(problem)
    return {"accuracy": accuracy, "seed": seed, "methods": by_method}


def retrain(problem: Problem, recipe: Recipe, weights: np.ndarray) -> np.ndarray:
    """[S, Q] losses of the queries after training with weights [S, N] of the texts."""
    return faithfulness.losses_after_training(
        problem.loss, recipe.optimizer, problem.start, *problem.rows, problem.order, weights
    )


def losses_of_half(problem: Problem, recipe: Recipe, half: np.ndarray, folder: Path) -> np.ndarray:
    """[Q] losses of the queries after training on some texts, [N] of 0 and 1; kept in `folder`."""
    if recipe.large:  # as many steps of half the size, without computing excluded texts
        kept = problem.order[half[problem.order] > 0]
        problem = problem._replace(order=np.resize(kept, (len(problem.order), BATCH // 2)))
    path = folder / f"{fingerprint((problem.rows, problem.order, half))}.json"
    if not path.exists():
        folder.mkdir(exist_ok=True)
        whole_file.write_text(path, json.dumps(retrain(problem, recipe, half[None])[0].tolist()))
    return np.array(json.loads(path.read_text()))


def prepare(
    corpus: data.Corpus, seed: int, texts: int, asked: int, recipe: Recipe
) -> tuple[Problem, float, np.ndarray]:
    """The problem of a seed, its accuracy on all test texts, and which labels are wrong."""
    generator = np.random.default_rng(seed)
    train = [corpus.train[n] for n in generator.choice(len(corpus.train), texts, replace=False)]
    queries = [corpus.test[n] for n in generator.choice(len(corpus.test), asked, replace=False)]
    wrong = generator.random(texts) < 0.1
    shift = generator.integers(1, len(corpus.classes), texts)
    train = [
        text._replace(label=int((text.label + shift[n] * wrong[n]) % len(corpus.classes)))
        for n, text in enumerate(train)
    ]
    tokenizer, model, start = recipe.build(
        [item.text for item in train], corpus, jax.random.key(seed)
    )
    rows = data.as_arrays(train, tokenizer), data.as_arrays(queries, tokenizer)
    order = np.concatenate([generator.permutation(texts) for _ in range(recipe.passes)])
    order = order[: len(order) // BATCH * BATCH].reshape(-1, BATCH)
    examples = jax.tree.map(jnp.asarray, rows[0])
    train_to = jax.jit(
        lambda start, order: attribution.train_unrolled(
            losses.Nll(model), recipe.optimizer, start, examples, order, jnp.ones(texts)
        )
    )
    checkpoints = [
        train_to(start, order[: round(share * len(order))]) for share in (0.25, 0.5, 0.75, 1)
    ]
    test = data.as_arrays(corpus.test, tokenizer)
    logits = jax.jit(jax.vmap(losses.Predict(model), (None, 0)))(checkpoints[-1], test)
    accuracy = float(np.mean(np.argmax(logits, 1) == test["label"]))
    print(f"  trained: test accuracy {accuracy:.3f}", flush=True)
    encoder = minilm.load_minilm()
    embedded = (
        minilm.embed(encoder, [item.text for item in queries]),
        minilm.embed(encoder, [item.text for item in train]),
    )
    problem = Problem(
        seed, model, tokenizer, start, checkpoints, order, train, queries, rows, embedded
    )
    return problem, accuracy, wrong


def agree_by_span(problem: Problem) -> dict:
    """Sag of spans, and that of clauses drawn by chance."""
    by_span = span_scores(problem)
    encoder = minilm.load_minilm()
    queries, clauses = (
        minilm.embed(encoder, texts) for texts in (by_span.queries, by_span.clauses)
    )
    drawn = agreement.chance_scores(len(queries), len(clauses), problem.seed)
    return {
        "TracIn++, spans": {"Sag": semantic_agreement(queries, clauses, by_span.scores)},
        "chance, spans": {"Sag": semantic_agreement(queries, clauses, drawn)},
    }


def measure(call) -> tuple[np.ndarray, float, float]:
    """What a call returns, its processor seconds, and the MB by which the process grew (Linux)."""
    ctypes.CDLL(None).malloc_trim(0)  # gives back what is free, which would hide what is taken
    Path("/proc/self/clear_refs").write_text("5")  # the peak is that from here on
    before, begin = memory("VmRSS"), time.process_time()
    result = call()
    return result, time.process_time() - begin, memory("VmHWM") - before


def memory(name: str) -> float:
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(name)) / 1e3


if __name__ == "__main__":
    main()
