"""A Whisper with random weights, in a folder as `save_pretrained` of transformers writes."""

import json
import math
from pathlib import Path

import numpy as np
import safetensors.numpy
import tokenizers


def write(folder: Path, *, hidden: int = 256, is_coarse: bool = False) -> Path:
    """Writes a model of one layer and head, with a token for each byte; returns its folder.

    Args:
        folder: to write to.
        hidden: size inside the feed-forward networks.
        is_coarse: whether each matrix has two values only, and positions repeat, for an archive.
    """
    folder.mkdir(exist_ok=True)
    letters = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    vocabulary = {letter: number for number, letter in enumerate(letters)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, []))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = tokenizers.decoders.ByteLevel()
    special = "endoftext startoftranscript en de translate transcribe nospeech notimestamps"
    tokenizer.add_special_tokens([f"<|{name}|>" for name in special.split()])
    tokenizer.save(str(folder / "tokenizer.json"))

    config = {"model_type": "whisper", "d_model": 64, "vocab_size": 264, "num_mel_bins": 80}
    config |= {"encoder_attention_heads": 1, "decoder_attention_heads": 1, "decoder_layers": 1}
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "generation_config.json").write_text('{"is_multilingual": true}')

    shapes = _shapes_of_layers(hidden)
    tensors = {
        f"{name}.bias": np.zeros(shape[0]) for name, shape in shapes.items() if "k_proj" not in name
    }
    shapes |= {"encoder.embed_positions": (1500, 64), "decoder.embed_positions": (448, 64)}
    shapes |= {"decoder.embed_tokens": (264, 64)}
    random = np.random.default_rng(0)
    for name, shape in shapes.items():
        drawn = random.normal(size=shape)
        if is_coarse:
            drawn = np.resize(np.sign(drawn[:16] if "positions" in name else drawn), shape)
        fan_in = math.prod(shape[1:])
        tensors[f"{name}.weight"] = drawn / fan_in**0.5 if len(shape) > 1 else np.ones(shape)
    tensors = {f"model.{name}": tensor.astype(np.float32) for name, tensor in tensors.items()}
    safetensors.numpy.save_file(tensors, folder / "model.safetensors")
    return folder


def _shapes_of_layers(hidden: int) -> dict[str, tuple[int, ...]]:
    """The shapes of the weights of convolutions, dense layers and normalizations."""
    shapes: dict[str, tuple[int, ...]] = {
        "encoder.conv1": (64, 80, 3),
        "encoder.conv2": (64, 64, 3),
    }
    for part, kinds in {"encoder": ["self"], "decoder": ["self", "encoder"]}.items():
        layer = f"{part}.layers.0"
        shapes |= {f"{layer}.fc1": (hidden, 64), f"{layer}.fc2": (64, hidden)}
        shapes |= {f"{part}.layer_norm": (64,), f"{layer}.final_layer_norm": (64,)}
        for kind in kinds:
            for projection in ("q", "k", "v", "out"):
                shapes[f"{layer}.{kind}_attn.{projection}_proj"] = (64, 64)
            shapes[f"{layer}.{kind}_attn_layer_norm"] = (64,)
    return shapes
