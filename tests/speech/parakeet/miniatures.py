"""A Parakeet with random weights, in a folder as `save_pretrained` of transformers writes."""

import json
import math
import string
from pathlib import Path

import numpy as np
import safetensors.numpy
import tokenizers

SIZE, WIDE, CHANNELS, FILTERS, JOINER = 64, 96, 32, 16, 32
PIECES = ["<unk>", "\u2581", *string.ascii_letters, *string.digits, *".,'?"]
MERGES = [("\u2581", letter) for letter in string.ascii_letters] + [("e", x) for x in "adelnrst"]
PIECES += ["".join(pair) for pair in MERGES] + ["<blank>"]


def write(folder: Path, kind: str = "tdt") -> Path:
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
    for name, shape in _shapes(is_plain).items():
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
    tensors["joint.head.bias"][blank] = 3
    tensors["joint.head.weight"][blank + 1 :] *= 0.3
    tensors["joint.head.bias"][blank + 1 : blank + 3] = [-0.3, 0.3][: 2 * (not is_plain)]
    tensors = {name: tensor.astype(np.float32) for name, tensor in tensors.items()}
    safetensors.numpy.save_file(tensors, folder / "model.safetensors")
    return folder


def _shapes(is_plain: bool) -> dict[str, tuple[int, ...]]:
    """Of all tensors, by their names."""
    shapes: dict[str, tuple[int, ...]] = {"decoder.embedding.weight": (len(PIECES), JOINER)}

    def add(name: str, *shape: int, has_bias: bool = True) -> None:
        shapes[f"{name}.weight"] = shape
        if has_bias:
            shapes[f"{name}.bias"] = shape[:1]

    for layer in 0, 2, 5:
        add(f"encoder.subsampling.layers.{layer}", CHANNELS, 1, 3, 3)
    for layer in 3, 6:
        add(f"encoder.subsampling.layers.{layer}", CHANNELS, CHANNELS, 1, 1)
    add("encoder.subsampling.linear", SIZE, CHANNELS * FILTERS // 8)
    add("encoder_projector", JOINER, SIZE)
    add("decoder.decoder_projector", JOINER, JOINER)
    add("joint.head", len(PIECES) + (0 if is_plain else 4), JOINER)
    for layer in range(2):
        for part in "ih", "hh":
            shapes[f"decoder.lstm.weight_{part}_l{layer}"] = 4 * JOINER, JOINER
            shapes[f"decoder.lstm.bias_{part}_l{layer}"] = (4 * JOINER,)
        block = f"encoder.layers.{layer}"
        for name in "feed_forward1", "feed_forward2":
            add(f"{block}.{name}.linear1", WIDE, SIZE, has_bias=is_plain)
            add(f"{block}.{name}.linear2", SIZE, WIDE, has_bias=is_plain)
        for name in "feed_forward1", "feed_forward2", "self_att", "conv", "out":
            add(f"{block}.norm_{name}", SIZE)
        for name in "qkvo":
            add(f"{block}.self_attn.{name}_proj", SIZE, SIZE, has_bias=is_plain)
        add(f"{block}.self_attn.relative_k_proj", SIZE, SIZE, has_bias=False)
        add(f"{block}.conv.pointwise_conv1", 2 * SIZE, SIZE, 1, has_bias=is_plain)
        add(f"{block}.conv.depthwise_conv", SIZE, 1, 9, has_bias=is_plain)
        add(f"{block}.conv.pointwise_conv2", SIZE, SIZE, 1, has_bias=is_plain)
        add(f"{block}.conv.norm", SIZE)
        shapes |= {f"{block}.conv.norm.running_{name}": (SIZE,) for name in ("mean", "var")}
        shapes |= {f"{block}.self_attn.bias_{name}": (2, SIZE // 2) for name in "uv"}
    return shapes


def waveform() -> np.ndarray:
    """Three seconds of a sweep in noise whose loudness changes, which end within a frame."""
    time = np.arange(48_601) / 16_000
    noise = np.random.default_rng(1).uniform(-0.1, 0.1, len(time)) * np.sin(7 * time) ** 2
    return (0.3 * np.sin(2500 * time**2) + noise).astype(np.float32)
