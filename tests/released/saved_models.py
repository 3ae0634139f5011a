"""Speech models that a script saved, and its loaders' states, for `saved_models_test.py`.

saved/KIND-POLICY                     of `speech.save`: a file, or the DBLSTM's folder
saved/KIND-POLICY-layers.safetensors  of `pack_model`, in `gossamer-quantized-layers-1`
saved/KIND-POLICY.npz                 the trained variables of a quantized model, and its outputs
saved/expected.json                   transcripts with their scores; states and rows of the loaders

Write the archive as `write_archive.py` says, by running this module.
"""

import json
import os
from pathlib import Path

import jax
import numpy as np
from flax import traverse_util

import gossamer
from gossamer import speech, vision

from . import write_archive

MODELS = [
    *(f"transducer-{policy}" for policy in ("float", "int4_bac", "int4_paper", "int4_pact")),
    *(f"{kind}-{policy}" for kind in ("language", "dblstm") for policy in ("float", "int4_bac")),
]
_WAVEFORMS = np.random.default_rng(0).normal(0, 0.1, (2, 1200)).astype(np.float32)
_LABELS = np.array([[1, 3, 2], [2, 4, 4]], np.int32)


def create(name, num_outputs):
    """Returns the float module of one of `MODELS`, and its inputs."""
    kind = name.partition("-")[0]
    if kind == "language":
        config = speech.LanguageModelConfig(size=8, embedding_size=4)
        return speech.LanguageModel(config, num_outputs), (_LABELS,)
    paddings = np.zeros_like(_WAVEFORMS)
    features = jax.jit(speech.features.extract)(_WAVEFORMS, waveform_paddings=paddings)
    if kind == "dblstm":
        config = speech.AcousticModelConfig(layers=2, size=2, bottleneck=4)
        return speech.AcousticModel(config, num_outputs), features
    config = speech.TransducerConfig(
        encoder_layers=2, encoder_size=2, reduce_after=(0,), embedding_size=4, predictor_size=4,
        joiner_size=4,
    )  # fmt: skip
    return speech.Transducer(config, num_outputs), (*features, _LABELS)


def first_output(outputs):
    """Returns the logits among a model's outputs."""
    return np.asarray(jax.tree.leaves(outputs)[0])


def transcribe(name):
    """Returns the best transcripts of a recording with their scores; a language model is fused."""
    if name.startswith("dblstm"):
        recognizer = speech.load(f"saved/{name}", vad=False)
    elif name.startswith("language"):
        fusion = {"language_model": f"saved/{name}"}
        recognizer = speech.load("saved/transducer-float", beam=2, vad=False, **fusion)
    else:
        recognizer = speech.load(f"saved/{name}", beam=2, vad=False)
    best = recognizer.transcribe("recordings/8.flac", nbest=2)
    return [[transcript.text, transcript.score] for transcript in best.alternatives]


def open_loaders():
    """Returns the training batches of the bundled recordings and images."""
    return {
        "speech": speech.batches(speech.open_data("prompts"), batch_size=4, speed=(0.9, 1.1)),
        "vision": vision.batches(vision.open_data("fashion"), batch_size=4),
    }


def read_labels(field, batches):
    """Returns the labels of a loader's next two batches."""
    key = "labels" if field == "speech" else "targets"
    return [np.asarray(next(batches)[key]).tolist() for _ in range(2)]


def _save(name, corpus, decoder):
    is_hybrid = name.startswith("dblstm")
    model, inputs = create(
        name, decoder.alignment.num_pdfs if is_hybrid else len(corpus.vocabulary)
    )
    variables = jax.jit(model.init)(jax.random.key(0), *inputs)
    policy = name.partition("-")[2]
    if policy != "float":
        model = gossamer.quantize(model, policy)
        variables = jax.jit(model.from_float)(variables, *inputs)
        gossamer.pack_model(model, variables).save(f"saved/{name}-layers.safetensors")
        outputs = first_output(jax.jit(model.apply)(variables, *inputs))
        arrays = traverse_util.flatten_dict(variables, sep="|")
        np.savez(f"saved/{name}.npz", outputs=outputs, **arrays)
    speech.save(f"saved/{name}", model, variables, corpus, decoder=decoder if is_hybrid else None)


def write():
    """Writes the models, with the weights that they start from, and the archive."""
    write_archive._write_inputs()
    Path("saved").mkdir()
    corpus = speech.open_data("recordings.tsv")
    alignment = speech.align_frames(corpus, num_pdfs=12, lexicon="graphemic")
    for name in MODELS:
        _save(name, corpus, speech.WordDecoder(alignment))
    expected = {name: transcribe(name) for name in MODELS}
    for field, batches in open_loaders().items():
        for _ in range(3):
            next(batches)
        expected[field] = {"state": batches.get_state()}
        expected[field]["labels"] = read_labels(field, batches)
    Path("saved/expected.json").write_text(json.dumps(expected), encoding="utf-8")
    paths = ["recordings", "recordings.tsv", "saved"]
    write_archive._pack(f"saved-models-{write_archive.RELEASE}", paths)


if __name__ == "__main__":
    os.environ["GOSSAMER_CACHE"] = "cache"
    write()
