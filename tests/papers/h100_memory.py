"""Compiles a training run of `--scale paper` for one H100, and prints its bytes.

Each function returns a run's program, and a function that makes its arguments.
"""

import functools
import sys

import jax
import jax.numpy as jnp

import gossamer
from gossamer import speech
from gossamer.benchmarks.devices.compile_ahead import find_gpus
from gossamer.language.hub import _families, bert
from gossamer.papers.learners import scalecom, self_adjusting, self_adjusting_trials, tasks, workers
from gossamer.papers.recognizers import (
    dblstm,
    four_bit_fusion,
    four_bit_hybrid,
    four_bit_hybrid_trials,
    four_bit_transducer,
    fusion_system,
    fusion_training,
    predictor_noise,
    rnnt,
)
from gossamer.papers.spans import aspects, classifier, verdicts

FRAMES = 10 * 3600 * 50  # ten hours of speech
RECORDINGS = 10 * 3600 // 4  # of those hours, at 4 s each


def make_frames():
    return jnp.zeros((FRAMES, dblstm.FEATURES)), jnp.zeros(FRAMES, int)


def make_cifar():
    return tasks.Rows(jnp.zeros((50_000, 32, 32, 3)), jnp.zeros(50_000, int))


def gossip_dblstm():
    recipe, batch = workers.SIZES["paper"]
    model, steps = workers.make_model(recipe, recipe.most_pdfs), recipe.epoch // batch

    def make_arguments():
        draws = jnp.zeros(FRAMES, int), jnp.zeros((16, steps, 64, batch // 64), int)
        sample = jnp.zeros((256, 21, recipe.features)), jnp.zeros((256, 21), int)
        start = workers._init(model, recipe.features, jax.random.key(0))
        return (start, draws, jnp.zeros((16, steps)), sample), make_frames()

    options = {"model": model, "scheme": "random ring"}
    return functools.partial(workers.train_in_lockstep, **options), make_arguments


def gossip_cnn():
    cnn = self_adjusting.SCALES["paper"].cnn
    arm = self_adjusting_trials.ARMS["CNN"]._replace(batch=cnn.batch)

    def make_arguments():
        order = jnp.zeros((cnn.steps, arm.workers, arm.batch // arm.workers), int)
        return (jax.random.key(0), jnp.float32(1), order), make_cifar()

    options = {"network": cnn.network, "arm": arm, "sgd": cnn.sgd}
    return functools.partial(self_adjusting_trials._train, **options), make_arguments


def scalecom_cnn():
    plan = scalecom.SCALES["paper"]
    options = {"num_learners": max(plan.learners), "rate": 65, "beta": 0.1, "steps": plan.steps}
    train = functools.partial(scalecom.train, network=plan.network, **options)
    return train, lambda: ((jnp.float32(1), jax.random.key(0)), make_cifar())


def four_bit_dblstm():
    recipe = four_bit_hybrid.SCALES["paper"].recipe
    model = four_bit_hybrid_trials._make_models(recipe, recipe.most_pdfs)["PACT"]

    def make_arguments():
        steps, sample = recipe.steps, jnp.zeros((1, 21, dblstm.FEATURES))
        variables = model.init(jax.random.key(0), sample, sample[..., 0])
        draws = jnp.zeros(FRAMES, int), jnp.zeros((steps, recipe.batch), int)
        run = variables, draws, jnp.zeros((steps, 2), jnp.uint32), jnp.zeros(steps)
        return run, make_frames()

    return functools.partial(four_bit_hybrid_trials.train, model=model), make_arguments


def _transducer(setup, batch, policy=None):
    model = speech.Transducer(setup.network, 46)
    model = gossamer.quantize(model, policy) if policy else model

    def make_arguments():
        key, steps = jax.random.key(0), setup.steps
        bucket = rnnt.make_longest_batch(setup.replicas * RECORDINGS)
        log_mel, paddings, labels = (bucket[x][:1] for x in ("log_mel", "paddings", "labels"))
        variables = rnnt._initialize(model, key, *rnnt.assemble(log_mel, paddings), labels)
        plan = jnp.zeros(steps, int), jnp.zeros((steps, batch), int), jnp.zeros(steps), key
        state = gossamer.init_state(variables, rnnt._OPTIMIZER, key)
        return (state, plan, None), ([bucket], jnp.zeros(2, int))

    return functools.partial(rnnt.take_steps, model=model, noise=None), make_arguments


def float_transducer():
    setup = predictor_noise.SCALES["paper"].setup  # the largest network and batch in float
    return _transducer(setup, setup.batch)


def four_bit_rnnt():
    plan = four_bit_transducer.SCALES["paper"]
    return _transducer(plan.setup, plan.batch, four_bit_transducer.RECIPE)


def fused_transducer():
    plan = four_bit_fusion.SCALES["paper"]
    recipe, steps = plan.recipe, plan.steps.most
    model = fusion_system.with_policy(recipe.make_models(46)["transducer"], fusion_system.TAILORED)

    def make_arguments():
        key, draws = jax.random.key(0), jnp.zeros((steps, recipe.recordings), int)
        # Each lasts 12 s, as in LibriSpeech, and is padded to 20.
        data = fusion_system.make_recordings(recipe, plan.minutes * 60 // 12)
        variables = model.init(key, *data.take(draws[0, :1]))
        return (variables, draws, key), (data, jnp.zeros(steps), jnp.int32(steps))

    options = {"loss": fusion_training.transducer_loss, "model": model}
    return functools.partial(fusion_training.take_steps, **options), make_arguments


def roberta():
    setup = verdicts.SCALES["paper"].setup
    files, config = bert.open_files(setup.recipe.encoder)
    network = _families.build_network(files.name, config, len(aspects.CLASSES))
    tokenizer = bert._tokenizer(files, network)
    examples = aspects.load_examples(None, "train", setup.texts, tokenizer)

    def make_arguments():
        params = jax.tree.map(jnp.zeros_like, bert._shapes(network))
        model = bert.PretrainedClassifier(network, params, tokenizer, aspects.CLASSES, files.name)
        rows = jnp.zeros((setup.steps, setup.recipe.batch), int)
        run = classifier._start(model, 0), rows, jnp.zeros(setup.steps), jnp.zeros(4, int)
        return run, classifier.Training(setup.recipe, model, examples)._data

    return functools.partial(classifier.take_steps, network=network), make_arguments


def main(name):
    jax.config.update("jax_platforms", "cpu")
    mesh = jax.sharding.Mesh(find_gpus(1)[:1], ("data",))
    train, make_arguments = globals()[name]()
    whole = jax.NamedSharding(mesh, jax.P())
    types = jax.tree.map(lambda x: x.update(sharding=whole), jax.eval_shape(make_arguments))
    with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
        memory = jax.jit(train).lower(*types).compile().memory_analysis()
    print(memory.argument_size_in_bytes + memory.temp_size_in_bytes + memory.output_size_in_bytes)


if __name__ == "__main__":
    main(sys.argv[1])
