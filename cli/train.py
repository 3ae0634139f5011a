"""``gossamer train FIELD ...``: train a model in a resumable run folder."""

import importlib
from typing import Any

from ..core.guards.texts import show
from ._messages import HELP_FLAGS

FIELDS = {
    "parakeet": "fine-tune Parakeet on your recordings (LoRA on a 4-bit base model)",
    "whisper": "fine-tune Whisper on your recordings (all weights, or LoRA on a 4-bit base)",
    "transducer": "train an LSTM transducer (RNN-T) on telephone prompts or your recordings",
    "language-model": "train an LSTM language model for speech recognition on any text",
    "hybrid": "train a hybrid speech recognition model (bidirectional LSTM and HMM)",
    "ngram": "estimate a word n-gram language model for speech recognition",
    "vision": "train a convolutional image classifier",
    "classifier": "train a text classifier for use with `gossamer explain`",
    "translation": "train a Transformer translation model on any parallel corpus",
}
# The options that `--help` shows of each training; `COMMON` follows them.
USUAL = {
    "parakeet": ("--data", "--data.language", "--model", "--blocks", "--optimizer.epochs"),
    "whisper": ("--data", "--data.language", "--model", "--rank", "--optimizer.epochs"),
    "transducer": ("--data", "--data.language", "--model", "--quantize", "--optimizer.steps"),
    "hybrid": ("--data", "--lexicon", "--model", "--quantize", "--optimizer.steps"),
    "language-model": ("--data", "--labels-of", "--model", "--quantize", "--optimizer.steps"),
    "vision": ("--data", "--model", "--width", "--quantize", "--optimizer.steps"),
    "classifier": ("--data", "--model", "--optimizer.steps"),
    "translation": ("--data", "--model", "--optimizer.steps"),
}
COMMON = ("--optimizer.learning-rate", "--run", "--learners", "--seed")
USAGE = """usage: gossamer train FIELD ...

fields:
{fields}

examples:
  gossamer train parakeet --data calls.tsv
  gossamer train vision --data my/images --model timm/resnet18.a1_in1k
  gossamer train classifier --data my/texts.tsv
  gossamer train transducer demo
  gossamer train parakeet --help"""


def main(words: list[str]) -> int:
    """Runs ``gossamer train`` with the words after it; returns the exit status.

    The first word names what to train. The others go to the `main` of that field's module,
    `train_FIELD`, which is imported only then.
    """
    if not words or words[0] in HELP_FLAGS:
        show(USAGE.format(fields="\n".join(f"  {n:<18}{what}" for n, what in FIELDS.items())))
        return 0
    field, rest = words[0], words[1:]
    if field not in FIELDS:
        raise ValueError(f"no field {field!r} to train; choose from {', '.join(FIELDS)}.")
    flags = {word.partition("=")[0] for word in rest}
    if field in ("classifier", "translation") and "--quantize" in flags:
        raise ValueError(
            f"`train {field}` has no `--quantize`, since its Transformers train in float; "
            "leave it out."
        )
    module = importlib.import_module(f".train_{field.replace('-', '_')}", __package__)
    return module.main(rest)


def list_common(field: str) -> tuple[str, ...]:
    """Lists the flags that ``gossamer train FIELD --help`` shows."""
    return *USUAL[field], *COMMON


def offer_devices(config: Any, *engines: str) -> None:
    """Makes a CPU device for each learner where the engine, or one of `engines`, asks for it."""
    import jax

    from ..core.jax_tools import simulated_devices

    asked = config.learners.engine in ("shard_map", "pmap", *engines)
    if asked and not jax.distributed.is_initialized():
        simulated_devices.request(config.learners.number)
