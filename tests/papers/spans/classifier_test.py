"""The classifier's scanned and mapped fine-tuning, against a plain loop over its steps."""

import jax
import numpy as np
import optax
import pytest

from gossamer.papers.spans import aspects, classifier

RECIPE = classifier.Recipe(layers=1, epochs=2, batch=4)


def distance(first, second):
    return float(optax.tree.norm(optax.tree.sub(*jax.device_get((first, second)))))


@pytest.mark.release
def test_mapped_seeds_and_branches_take_the_steps_of_a_loop(
    needs_hub, map_as_on_an_accelerator, monkeypatch
):
    with needs_hub():
        pretrained = classifier.load_pretrained(RECIPE, 0)
    examples = aspects.load_examples(None, "train", 8, pretrained.tokenizer)[:8]
    training = classifier.Training(RECIPE, pretrained, examples)
    map_as_on_an_accelerator(device_bytes=4e9)
    monkeypatch.setattr(classifier, "_MICROBATCH", 2)
    trained = list(training.run({seed: np.random.default_rng(seed) for seed in (0, 1)}))

    adamw = optax.adamw(1.0, b2=0.98)

    @jax.jit
    def step(params, state, batch, rate):
        updates, state = adamw.update(jax.grad(training.loss)(params, batch), state, params)
        return optax.tree.add_scale(params, rate, updates), state

    generator = np.random.default_rng(1)
    batches = np.concatenate([generator.permutation(8) for _ in range(2)]).reshape(4, 4)
    rates = 3e-4 * np.array([1 / 1.4, 3 / 3.6, 2 / 3.6, 1 / 3.6])  # the peak is at step 0.4
    start = classifier._start(classifier.load_pretrained(RECIPE, 1), 1).params
    course = [(start, adamw.init(start))]
    for rows, rate in zip(batches, rates, strict=True):
        course.append(step(*course[-1], training.batch(rows), rate))

    final, checkpoints = trained[1]
    assert [x.summed_rate for x in checkpoints] == pytest.approx([sum(rates[:2]), *rates[2:]])
    # Adam magnifies the rounding errors of gradients near zero.
    for found, (expected, _) in zip(checkpoints, course[2:], strict=True):
        assert distance(found.params, expected) < 1e-2 * distance(start, expected)
    for rows, found in zip(batches, training.branch(final, batches[:2, None], 1e-4), strict=False):
        expected, _ = step(*course[-1], training.batch(rows), 1e-4)
        assert distance(found, expected) < 0.1 * distance(final.params, expected)
