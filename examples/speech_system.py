"""Trains the papers' 4-bit RNN-T by gossip and sparse gradients; docs/rnnt.md explains it."""

import argparse
import hashlib
from functools import partial
from pathlib import Path

import jax
import numpy as np
import optax

import gossamer
from gossamer import speech

FEATURES = speech.Features()  # 8 kHz, 40 filters with their deltas, and two frames stacked
AXES, REPLICAS = {"site": 2, "host": 2}, 4  # They share the devices that exist.
RNNT = speech.TransducerConfig(
    encoder_layers=2, encoder_size=64, reduce_after=(1,), embedding_size=32, predictor_size=32,
    joiner_size=64, joiner="additive", dropout=0.15, embedding_dropout=0.1, dropconnect=0.0,
)  # fmt: skip
LANGUAGE_MODEL = speech.LanguageModelConfig(size=96, embedding_size=32, dropout=0.0)
PERTURBATION = {"drop_fraction": 0.05, "drop_run": 2, "insert_fraction": 0.03, "insert_run": 1}


def train(folder, loss, variables, stream, peak_rate, steps, key):
    """Trains the replicas, or resumes from `folder`; returns the mean of their weights."""
    schedule = optax.warmup_cosine_decay_schedule(0, peak_rate, steps // 20, steps)
    # `peak_rate` is a learning rate, `rate` a compression ratio: sites send 1/4 of a gradient.
    tx = gossamer.sparse_adamw(schedule, b2=0.98, weight_decay=0.1, rate=4, axis_name="site")
    tx = optax.chain(optax.clip_by_global_norm(5.0), tx)
    # "awc", as in the D-PSGD papers: hosts average weights, then add local updates, so they differ.
    tx = gossamer.dpsgd(tx, gossamer.topology.ring(2), axis_name="host", order="awc")
    step = gossamer.train_step(
        loss, tx, axis_name=(*AXES,), consensus_every=20, varying_shapes=True
    )
    step = gossamer.parallelize(step, AXES, engine="auto")
    state = gossamer.init_state(variables, tx, key, num_learners=REPLICAS)
    state = gossamer.core.learners.place(state, AXES, engine="auto")
    options = {"num_steps": steps, "checkpoint_every": 200, "log_every": 20, "schedule": schedule}
    state = gossamer.core.training.fit(step, state, stream, run_folder=folder, **options)
    return jax.device_get(gossamer.average(state.params))


def transducer_loss(model, source, variables, batch, key):
    """Returns one replica's loss; `source` is a language model for scheduled sampling, or None."""
    keys, size = jax.random.split(key, 6), model.vocabulary_size

    def augment(x, paddings):
        x, paddings = speech.drop_and_insert(keys[0], x, paddings, **PERTURBATION)
        x = speech.spec_augment(keys[1], x, paddings, num_time_masks=2, max_frequency_width=6)
        return x, paddings

    x, paddings = FEATURES.extract(batch, augment)
    targets = batch["labels"], batch["label_paddings"]
    if "alternatives" in batch:  # N-best label smoothing: some targets become hypotheses.
        nbest = batch["alternatives"], batch["alternative_paddings"]
        targets = speech.nbest_smooth(keys[2], *targets, *nbest, probability=0.05)
    history = speech.bernoulli_switchout(keys[3], *targets, vocabulary_size=size, temperature=0.7)
    if source is not None:  # `rate` is the probability that it replaces a label of `history`.
        lm = {"language_model_step": source.step, "initial_state": source.initial_state(len(x))}
        history = speech.top_k_sampling(keys[4], history, targets[1], **lm, rate=0.03)
    net = model.bind(variables, rngs={"dropout": keys[5]})
    encoded, paddings = net.encode(x, paddings, deterministic=False)
    predicted = net.predict(history, deterministic=False)  # `history`: the targets, with noise
    losses = speech.joint_transducer_loss(net.join, encoded, predicted, paddings, *targets)
    losses += 0.3 * speech.ctc_loss(net.connect(encoded), paddings, *targets)  # auxiliary CTC head
    return losses.sum() / (1 - targets[1]).sum(), {}  # the loss per label, and no other metrics


def train_language_model(path, corpus, texts, steps, key):
    """Trains and saves a 4-bit model of characters, and returns it bound to its variables."""
    width = max(map(len, texts))
    labels = np.stack([np.pad(corpus.vocabulary.encode(x), (0, width - len(x))) for x in texts])
    stream = (labels[x] for x in np.random.default_rng(0).choice(len(texts), (steps, REPLICAS, 8)))
    model = speech.LanguageModel(LANGUAGE_MODEL, len(corpus.vocabulary))
    model = gossamer.quantize(model, "int4_bac")  # 4 bits, with bound-aware clipping

    def loss(variables, y, key):
        logits = model.bind(variables)(y)[:, :-1]  # The last is past the end. Label 0 is padding.
        return optax.softmax_cross_entropy_with_integer_labels(logits, y).mean(where=y > 0), {}

    variables = jax.jit(model.init)(key, labels[:64])
    variables = train(path.with_suffix(""), loss, variables, stream, 1e-2, steps, key)
    speech.save(path, model, variables, corpus)
    return model.bind(variables)


def claim(run, *inputs):
    """Refuses a run folder that was begun with other inputs, even if its run is unfinished."""
    mark = run / f"{hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]}.inputs"
    if not mark.exists() and any(run.glob("*")):
        raise SystemExit(f"{run} is of other data, text or settings; choose another --run.")
    run.mkdir(parents=True, exist_ok=True)
    mark.touch()


def main(data, text, run, steps, seed, precision="float32"):
    """Trains in float and then in 4 bits, and scores the saved files on the validation set."""
    print(f"Training {REPLICAS} replicas on {jax.devices()[0].device_kind}.", flush=True)
    corpus, key = speech.open_data(data, features=FEATURES), jax.random.key(seed)
    batches = partial(speech.batches, corpus, batch_size=16, speed=(0.9, 1.1))
    sentences = text.read_text(encoding="utf-8").splitlines() if text else []
    audio = [hashlib.sha256(utterance.waveform.tobytes()).digest() for utterance in corpus.train]
    claim(run, audio, corpus.train.texts, corpus.vocabulary, sentences, steps, seed, precision)
    files = {x: run / f"{x}.safetensors" for x in ("source", "external", "start", "float", "int4")}
    source = train_language_model(files["source"], corpus, corpus.train.texts, steps // 10, key)
    fusion = {"language_model": files["source"]}
    if text:  # A model of more text replaces that of the transcripts: density ratio fusion.
        train_language_model(files["external"], corpus, sentences, steps, key)
        fusion = {"language_model": files["external"], "source_model": files["source"]}
    first = jax.device_put(next(batches(num_buckets=1)))
    x = FEATURES.extract(first)
    model = speech.Transducer(RNNT, len(corpus.vocabulary), dtype=precision)
    start = jax.jit(model.init)(key, *x, first["labels"])
    for layer in start["params"]["output"], start["params"]["ctc_output"]:
        layer["bias"] = layer["bias"].at[0].set(4)  # Most frames are blanks; this saves steps.
    # Each bucket saves padding and costs a compilation, so the longer stage has more of them.
    stream = batches(num_devices=REPLICAS, num_buckets=3, seed=seed)
    loss = partial(transducer_loss, model, None)
    start = train(run / "start", loss, start, stream, 1e-2, steps, key)
    speech.save(files["start"], model, start, corpus)

    waveforms = (utterance.waveform for utterance in corpus.train)
    found = speech.load(files["start"], beam=4).transcribe_all(waveforms, 8000, nbest=4)
    pairs = zip(corpus.train, found, strict=True)
    nbest = {utterance.name: [y.text for y in best.alternatives] for utterance, best in pairs}
    int4 = gossamer.quantize(model, "int4_bac_float_first")  # The first layer stays in float.
    calibrated = jax.jit(int4.from_float)(start, *x, first["labels"])
    # The float control trains on as the 4-bit model does: same steps, batches and regularizers.
    for name, net, variables in ("int4", int4, calibrated), ("float", model, start):
        loss = partial(transducer_loss, net, source)
        stream = batches(num_devices=REPLICAS, num_buckets=2, seed=seed + 1, alternatives=nbest)
        variables = train(run / name, loss, variables, stream, 2e-3, steps // 6, key)
        speech.save(files[name], net, variables, corpus)
    for name, options in ("float", {}), ("int4", {}), ("int4", fusion):
        wer = speech.load(files[name], beam=4, **options).evaluate(corpus.dev or corpus.test)
        print(f"{files[name]}{' with fusion' if options else ''}: WER {wer.rate:.1%}", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", default="prompts", help="a manifest; default: bundled prompts")
    parser.add_argument("--text", type=Path, help="more sentences, for an external language model")
    parser.add_argument("--run", type=Path, default="runs/speech_system", help="resumes if it can")
    parser.add_argument("--steps", type=int, default=1800, help="training steps in float")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--precision", choices=("float32", "bfloat16"), default="float32")
    main(**vars(parser.parse_args()))
