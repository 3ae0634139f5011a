"""Training by the one loop: it learns, goes on, and leaves variants near the final parameters."""

import dataclasses

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossamer.core.learners_config import CompressionConfig, LearnersConfig
from gossamer.core.runs import checkpoint, run_folder
from gossamer.core.training import engines
from gossamer.language.classification import training
from gossamer.language.explanation import explain
from gossamer.language.texts import data


def test_phrases_are_learned(phrases):
    assert phrases["result"].accuracy > 0.95
    assert 0.4 < phrases["result"].majority < 0.7


@pytest.mark.release
def test_variants_are_near_and_different(phrases):
    model = phrases["model"]
    for variant in model.variants:
        difference = optax.tree.norm(jax.tree.map(jnp.subtract, variant, model.params))
        assert 0 < difference / optax.tree.norm(model.params) < 0.1
    first, second = (jax.tree.leaves(variant)[0] for variant in model.variants)
    assert jnp.abs(first - second).max() > 0


@pytest.mark.release
def test_a_finished_run_is_there_at_once(phrases, monkeypatch, tmp_path):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path))
    assert training.train(phrases["config"]) == phrases["result"]
    other = dataclasses.replace(phrases["config"], masked=0.5)
    with pytest.raises(ValueError, match="masked"):
        training.train(other)


@pytest.mark.release
def test_a_checkpoint_of_one_learner_gains_its_axis(phrases, tmp_path):
    config = phrases["config"]
    start = training.initial_classifier(config, phrases["corpus"])
    _, state = training.make_step(config, start, optax.constant_schedule(0.1))
    checkpoint.save(tmp_path / "checkpoints", 3, state, {"step": 3})
    (tmp_path / "config.json").write_text("{}")  # of a version without learners
    template = engines.initial_state(start.params, training.optimizer(config), config)
    for _ in range(2):  # it may be killed in between
        training.add_learner_axis(config, start, tmp_path)
        found = checkpoint.restore(tmp_path / "checkpoints", template)
        assert found is not None
        assert (found[0], found[2]) == (3, {"step": 3})
        chex.assert_trees_all_equal(found[1].params, template.params)
        assert found[1].key[0] == state.key


@pytest.mark.release
def test_several_learners_learn_with_and_without_a_barrier(phrases, tmp_path, monkeypatch):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path))
    for engine in ("vmap", "threads"):
        learners = LearnersConfig(2, engine=engine)
        config = dataclasses.replace(phrases["config"], learners=learners, run=tmp_path / engine)
        assert training.train(config).accuracy > 0.9


@pytest.mark.release
def test_learners_learn_from_sparse_gradients(phrases, tmp_path, monkeypatch):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path))
    config = dataclasses.replace(
        phrases["config"],
        learners=LearnersConfig(2, "ssgd"),
        compression=CompressionConfig("sparse", 10),
        run=tmp_path / "run",
    )
    assert training.train(config).accuracy > 0.9


@pytest.mark.release
def test_texts_decide_how_far_is_read(phrases, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path))
    corpus = phrases["corpus"]

    def lengthen(text, number):
        return text._replace(text=text.text + " fine" * (60 if number % 5 == 0 else 0))

    longer = [lengthen(*pair) for pair in zip(corpus.train, range(960), strict=True)]
    longer[0] = longer[0]._replace(text="fine " * 300)
    monkeypatch.setattr(data, "load_corpus", lambda name, **options: corpus._replace(train=longer))
    config = dataclasses.replace(phrases["config"], steps=2, max_length=None, run=tmp_path / "run")
    training.train(config)
    assert "1 of 960 training texts are longer than 96 tokens" in capsys.readouterr().err
    assert run_folder.read_config(config.run)["max_length"] == 96
    training.train(config)  # is the same run
    monkeypatch.setattr(data, "load_corpus", lambda name, **options: corpus)
    start = training.initial_classifier(config, corpus)
    assert start.tokenizer.max_length == 48


@pytest.mark.release
def test_changed_texts_are_refused(phrases, tmp_path, monkeypatch):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path))
    corpus = phrases["corpus"]
    other = corpus._replace(train=corpus.train[::-1])
    monkeypatch.setattr(data, "load_corpus", lambda name, **options: other)
    with pytest.raises(ValueError, match=r"the data changed since .* began: training texts\."):
        training.train(phrases["config"])
    with pytest.raises(ValueError, match="must hold the same texts in the same order"):
        explain(phrases["model"], other.train, "The soup was awful.")


@pytest.mark.parametrize(
    "options", [{"batch_size": 0}, {"variants": 0}, {"variant_spacing": 0}, {"masked": 1.0}]
)
def test_options_out_of_range_are_refused_before_training(phrases, options):
    (name,) = options
    with pytest.raises(ValueError, match=f"`{name}` must be"):
        training.train(dataclasses.replace(phrases["config"], **options))


@pytest.mark.release
def test_masks_spare_special_tokens():
    seen = []

    class Model:
        def apply(self, variables, ids, **options):
            seen.append(ids)
            return jnp.zeros((2, 3))

    loss = training.loss_function(Model(), 1.0, 4)  # type: ignore
    batch = {"ids": jnp.array([[2, 5, 1, 3, 0], [2, 9, 4, 3, 0]]), "label": jnp.array([0, 1])}
    loss({}, batch, jax.random.key(0))
    np.testing.assert_array_equal(seen[0], [[2, 4, 1, 3, 0], [2, 4, 4, 3, 0]])


def test_batches_take_every_example_in_a_pass():
    examples = {"ids": np.arange(6)[:, None], "label": np.arange(6)}
    batches = training.draw_batches(examples, 2, seed=0)
    passes = [np.concatenate([next(batches)["label"] for _ in range(3)]) for _ in range(2)]
    for each in passes:
        assert sorted(each) == list(range(6))
    assert (passes[0] != passes[1]).any()
