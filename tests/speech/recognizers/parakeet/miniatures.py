"""A Parakeet with random weights, in a folder as `save_pretrained` of transformers writes."""

import json
import math
import string
from pathlib import Path

import numpy as np
import safetensors.numpy
import tokenizers

from gossamer.benchmarks._harness import parakeet_shapes
from gossamer.benchmarks._harness.parakeet_shapes import CHANNELS, FILTERS, JOINER, SIZE, WIDE

PIECES = ["<unk>", "\u2581", *string.ascii_letters, *string.digits, *".,'?"]
MERGES = [("\u2581", letter) for letter in string.ascii_letters] + [("e", x) for x in "adelnrst"]
PIECES += ["".join(pair) for pair in MERGES] + ["<blank>"]


def write(folder: Path, kind: str = "tdt", blank_logit: float = 3.0) -> Path:
    """Writes a model of two blocks; an "rnnt" has the biases and the scale that "tdt" lacks."""
    folder.mkdir(exist_ok=True)
    vocabulary = {piece: number for number, piece in enumerate(PIECES)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, MERGES, unk_token="<unk>"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Metaspace()
    tokenizer.decoder = tokenizers.decoders.Metaspace()
    tokenizer.add_special_tokens(["<unk>", "<blank>"])
    tokenizer.save(str(folder / "tokenizer.json"))

    is_plain, blank = kind == "rnnt", len(PIECES) - 1
    encoder = {"model_type": "parakeet_encoder", "num_hidden_layers": 2, "num_mel_bins": FILTERS}
    encoder |= {"hidden_size": SIZE, "intermediate_size": WIDE, "num_attention_heads": 2}
    encoder |= {"num_key_value_heads": 2, "subsampling_conv_channels": CHANNELS}
    encoder |= dict.fromkeys(("attention_bias", "convolution_bias", "scale_input"), is_plain)
    config = {"model_type": f"parakeet_{kind}", "encoder_config": encoder}
    config |= {"vocab_size": len(PIECES), "blank_token_id": blank}
    config |= {"max_symbols_per_step": 3 if is_plain else 10}  # transformers limits only an "rnnt"
    config |= {"decoder_hidden_size": JOINER} | ({} if is_plain else {"durations": [0, 1, 2, 3]})
    (folder / "config.json").write_text(json.dumps(config))

    random, tensors = np.random.default_rng(0), {}
    for name, shape in parakeet_shapes.list_shapes(len(PIECES), is_plain=is_plain).items():
        drawn = random.uniform(-1, 1, shape)
        if len(shape) > 1:
            tensors[name] = drawn * (3 / math.prod(shape[1:])) ** 0.5
        else:
            tensors[name] = 0.1 * drawn + name.endswith(("weight", "running_var"))
    # So that what was heard decides, blanks are frequent, and few labels stay at their frame.
    tensors["encoder.subsampling.linear.weight"] *= 20
    tensors["decoder.embedding.weight"] *= 30
    tensors["decoder.decoder_projector.weight"] *= 8
    tensors["decoder.lstm.weight_ih_l1"] *= 8
    tensors["joint.head.weight"][blank] = 0
    tensors["joint.head.bias"][blank] = blank_logit
    tensors["joint.head.weight"][blank + 1 :] *= 0.3
    tensors["joint.head.bias"][blank + 1 : blank + 3] = [-0.3, 0.3][: 2 * (not is_plain)]
    tensors = {name: tensor.astype(np.float32) for name, tensor in tensors.items()}
    safetensors.numpy.save_file(tensors, folder / "model.safetensors")
    return folder


def waveform() -> np.ndarray:
    """Three seconds of a sweep in noise whose loudness changes, which end within a frame."""
    time = np.arange(48_601) / 16_000
    noise = np.random.default_rng(1).uniform(-0.1, 0.1, len(time)) * np.sin(7 * time) ** 2
    return (0.3 * np.sin(2500 * time**2) + noise).astype(np.float32)
