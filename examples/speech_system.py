"""Trains the papers' 4-bit RNN-T by gossip and sparse gradients; docs/rnnt.md explains it."""

import argparse
from functools import partial
from pathlib import Path

import grain
import jax
import numpy as np
import optax

import gossamer
from gossamer import speech

MESH, EACH = gossamer.make_mesh((2, 2), ("site", "host")), jax.P(("site", "host"))
RNNT = speech.TransducerConfig(
    encoder_layers=2, encoder_size=64, reduce_after=(1,), embedding_size=32, predictor_size=32,
    joiner_size=64, joiner="additive", dropout=0.15, embedding_dropout=0.1, dropconnect=0.0,
)  # fmt: skip
LANGUAGE_MODEL = speech.LanguageModelConfig(size=96, embedding_size=32, dropout=0.0)
PERTURBATION = {"drop_fraction": 0.05, "drop_run": 2, "insert_fraction": 0.03, "insert_run": 1}


def train(folder, loss, variables, stream, peak_rate, steps, key):
    """Trains a replica on each device, or resumes from `folder`; returns the replicas' mean."""
    schedule = optax.warmup_cosine_decay_schedule(0, peak_rate, steps // 20, steps)
    tx = gossamer.sparse_adamw(schedule, b2=0.98, weight_decay=0.1, rate=4, axis_name="site")
    tx = optax.chain(optax.clip_by_global_norm(5.0), tx)
    tx = gossamer.dpsgd(tx, gossamer.topology.ring(2), axis_name="host")

    @jax.jit
    @jax.shard_map(mesh=MESH, in_specs=EACH, out_specs=EACH)
    def step(*arguments):
        (variables, state), key, batch = jax.tree.map(lambda x: x[0], arguments)
        value, gradients = jax.value_and_grad(loss)(variables, key, batch)
        updates, state = tx.update(gradients, state, variables)
        return gossamer.replicate(((optax.apply_updates(variables, updates), state), value), 1)

    replicas = gossamer.replicate((variables, jax.jit(tx.init)(variables)), MESH)
    with gossamer.core.training.Checkpointer(folder) as checkpointer:
        done, (replicas, position) = checkpointer.restore((replicas, stream.get_state()))
        stream.set_state(position)
        for number in range(done + 1, steps + 1):
            keys = jax.random.split(jax.random.fold_in(key, number), MESH.size)
            replicas, values = step(replicas, keys, next(stream))
            checkpointer.step(number, (replicas, stream.get_state()))
            if number % 200 == 0:
                print(f"{folder.name}, step {number}: loss {values.mean():.2f}", flush=True)
    return jax.device_get(gossamer.average(replicas[0]))


def transducer_loss(model, source, variables, key, batch):
    """Returns one device's loss; `source` is a language model for scheduled sampling, or None."""
    keys, size = jax.random.split(key, 6), model.vocabulary_size
    x, paddings = speech.log_mel(batch["waveform"], waveform_paddings=batch["waveform_paddings"])
    x = speech.normalize(x, paddings)
    x, paddings = speech.drop_and_insert(keys[0], x, paddings, **PERTURBATION)
    x = speech.spec_augment(keys[1], x, paddings, num_time_masks=2, max_frequency_width=6)
    targets = batch["labels"], batch["label_paddings"]
    if "alternatives" in batch:
        nbest = batch["alternatives"], batch["alternative_paddings"]
        targets = speech.nbest_smooth(keys[2], *targets, *nbest, probability=0.05)
    history = speech.bernoulli_switchout(keys[3], *targets, vocabulary_size=size, temperature=0.7)
    if source is not None:
        lm = {"language_model_step": source.step, "initial_state": source.initial_state(len(x))}
        history = speech.top_k_sampling(keys[4], history, targets[1], **lm, rate=0.03)
    net = model.bind(variables, rngs={"dropout": keys[5]})
    encoded, paddings = net.encode(*speech.assemble(x, paddings), deterministic=False)
    predicted = net.predict(history, deterministic=False)
    losses = speech.joint_transducer_loss(net.join, encoded, predicted, paddings, *targets)
    losses += 0.3 * speech.ctc_loss(net.connect(encoded), paddings, *targets)
    return losses.sum() / (1 - targets[1]).sum()


def train_language_model(path, corpus, texts, steps, key):
    """Trains and saves a 4-bit model of characters, and returns it bound to its variables."""
    width = max(map(len, texts))
    labels = np.stack([np.pad(corpus.vocabulary.encode(x), (0, width - len(x))) for x in texts])
    stream = iter(grain.MapDataset.source([*labels]).shuffle(0).repeat().batch(8).batch(MESH.size))
    model = speech.LanguageModel(LANGUAGE_MODEL, len(corpus.vocabulary))
    model = gossamer.quantize(model, "int4_bac")

    def loss(variables, key, y):
        logits = model.bind(variables)(y)[:, :-1]
        return optax.softmax_cross_entropy_with_integer_labels(logits, y).mean(where=y > 0)

    variables = jax.jit(model.init)(key, labels[:64])
    variables = train(path.with_suffix(""), loss, variables, stream, 1e-2, steps, key)
    speech.save(path, model, variables, corpus)
    return model.bind(variables)


def transcribe(path, utterances, **options):
    """Yields the transcriptions of a saved recognizer, each with its four best hypotheses."""
    recognizer = speech.load(path, beam=4, vad=False, **options)
    return recognizer.transcribe_all((x.waveform for x in utterances), 8000, nbest=4)


def score(path, utterances, **fusion):
    """Prints the word error rate of a saved recognizer."""
    texts = [best.text for best in transcribe(path, utterances, **fusion)]
    wer = speech.word_error_rate(utterances.texts, texts).rate
    print(f"{path}{' with fusion' if fusion else ''}: WER {wer:.1%}", flush=True)


def main(data, text, run, steps, seed):
    """Trains in float and then in 4 bits, and scores the saved files on the validation set."""
    corpus, key = speech.open_data(data), jax.random.key(seed)
    held_out = corpus.dev or corpus.test
    names = "float", "int4", "source", "external"
    floats, packed, source_file, external_file = (run / f"{x}.safetensors" for x in names)
    source = train_language_model(source_file, corpus, corpus.train.texts, steps // 10, key)
    fusion = {"language_model": source_file}
    if text:  # A model of more text replaces that of the transcripts: density ratio fusion.
        train_language_model(external_file, corpus, text.read_text().splitlines(), steps, key)
        fusion = {"language_model": external_file, "source_model": source_file}

    batches = partial(speech.batches, corpus, batch_size=16, num_buckets=2, speed=(0.9, 1.1))
    first = jax.device_put(next(batches()))
    x = speech.features.extract(first["waveform"], waveform_paddings=first["waveform_paddings"])
    model = speech.Transducer(RNNT, len(corpus.vocabulary))
    variables = jax.jit(model.init)(key, *x, first["labels"])
    for layer in variables["params"]["output"], variables["params"]["ctc_output"]:
        layer["bias"] = layer["bias"].at[0].set(4)  # Most frames are blanks; this saves steps.
    loss, stream = partial(transducer_loss, model, None), batches(num_devices=4, seed=seed)
    variables = train(run / "float", loss, variables, stream, 1e-2, steps, key)
    speech.save(floats, model, variables, corpus)
    score(floats, held_out)

    found = zip(corpus.train, transcribe(floats, corpus.train), strict=True)
    nbest = {utterance.name: [y.text for y in best.alternatives] for utterance, best in found}
    model = gossamer.quantize(model, "int4_bac")
    variables = jax.jit(model.from_float)(variables, *x, first["labels"])
    loss = partial(transducer_loss, model, source)
    stream = batches(num_devices=4, seed=seed + 1, alternatives=nbest)
    variables = train(run / "int4", loss, variables, stream, 2e-3, steps // 6, key)
    speech.save(packed, model, variables, corpus)
    score(packed, held_out)
    score(packed, held_out, **fusion)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", default="prompts", help="a manifest; default: bundled prompts")
    parser.add_argument("--text", type=Path, help="more sentences, for an external language model")
    parser.add_argument("--run", type=Path, default="runs/speech_system", help="resumes if it can")
    parser.add_argument("--steps", type=int, default=2400, help="training steps in float")
    parser.add_argument("--seed", type=int, default=0)
    main(**vars(parser.parse_args()))
