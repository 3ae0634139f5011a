"""What transformers calls the sizes and the weights of BERT, DistilBERT, RoBERTa and their like."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from ...core.jax_tools.trees import named_leaves, nest
from ..config import EncoderConfig
from ..networks import FirstTokenClassifier

DENSE = {
    "query": "attention.self.query",
    "key": "attention.self.key",
    "value": "attention.self.value",
    "output": "attention.output.dense",
    "expand": "intermediate.dense",
    "contract": "output.dense",
}
NORMS = {"attention_norm": "attention.output.LayerNorm", "output_norm": "output.LayerNorm"}
_DISTILLED = {
    "query": "attention.q_lin",
    "key": "attention.k_lin",
    "value": "attention.v_lin",
    "output": "attention.out_lin",
    "expand": "ffn.lin1",
    "contract": "ffn.lin2",
    "attention_norm": "sa_layer_norm",
    "output_norm": "output_layer_norm",
}
_EMBEDDINGS = {"tokens": "word", "positions": "position", "segments": "token_type"}
# The encoder here implements only these values; a key that is absent has them.
_USUAL = {
    "hidden_act": "gelu",
    "activation": "gelu",
    "position_embedding_type": "absolute",
    "is_decoder": False,
}


class Family(NamedTuple):
    """What transformers calls the parts of one architecture, and its head's activation."""

    title: str  # begins the names of its classes
    prefix: str  # of the encoder's tensors in a classifier
    pooler: str
    head: str
    stack: str = "encoder"
    layer: Mapping[str, str] = DENSE | NORMS
    activation: str = "tanh"


_ROBERTA = Family("Roberta", "roberta", "classifier.dense", "classifier.out_proj")
FAMILIES = {
    "bert": Family("Bert", "bert", "bert.pooler.dense", "classifier"),
    "distilbert": Family(
        "DistilBert",
        "distilbert",
        "pre_classifier",
        "classifier",
        "transformer",
        _DISTILLED,
        "relu",
    ),
    "roberta": _ROBERTA,
    "camembert": _ROBERTA._replace(title="Camembert"),
    "xlm-roberta": _ROBERTA._replace(title="XLMRoberta"),
}


def find_difference(config: dict[str, Any]) -> str | None:
    """Finds the first setting of a config.json that the encoder here does not implement."""
    if config.get("model_type") not in tuple(FAMILIES):
        return "model_type"
    return next((key for key, value in _USUAL.items() if config.get(key, value) != value), None)


def build_network(name: str, config: dict[str, Any], num_classes: int) -> FirstTokenClassifier:
    """Builds the network of a config.json, without dropout; ValueError for another architecture."""
    if key := find_difference(config):
        raise ValueError(
            f"{name}: `{key}` is {config.get(key)!r:.40}, but only standard BERT, DistilBERT, "
            "RoBERTa, CamemBERT, XLM-R and MiniLM can be trained here. Train it with transformers, "
            "then use `gossamer explain` or `gossamer.core.attribution`."
        )
    kind = config["model_type"]
    keys = "num_hidden_layers", "hidden_size", "num_attention_heads", "intermediate_size"
    keys = ("n_layers", "dim", "n_heads", "hidden_dim") if kind == "distilbert" else keys
    keys += "max_position_embeddings", "vocab_size"
    if missing := [key for key in keys if not isinstance(config.get(key), int) or config[key] < 1]:
        raise ValueError(
            f"{name}: config.json lacks a positive `{missing[0]}`; save the model anew."
        )
    layers, size, heads, hidden, length, vocabulary_size = map(config.__getitem__, keys)
    return FirstTokenClassifier(
        EncoderConfig(layers, size, heads, hidden, length - _first_position(config), 0.0),
        vocabulary_size,
        num_classes,
        # DistilBERT has no segment embeddings, and a fixed epsilon in its layer norms.
        0 if kind == "distilbert" else config.get("type_vocab_size", 2),
        1e-12 if kind == "distilbert" else config.get("layer_norm_eps", 1e-12),
        FAMILIES[kind].activation,
    )


def from_tensors(
    name: str, config: dict[str, Any], tensors: Mapping[str, np.ndarray], like: Any
) -> Any:
    """Converts a checkpoint's tensors, keyed by their `plain_name`, to parameters in float32.

    `like` is the tree of the parameters.  Where it has a shape, the tensor is required; where it
    has an array, that array is the default for a missing tensor.
    """
    params = {}
    for path, wanted in named_leaves(like):
        source = _tensor_name(path, FAMILIES[config["model_type"]])
        try:
            x = read_parameter(path, config, tensors)
        except KeyError:
            if isinstance(wanted, jax.ShapeDtypeStruct):
                raise ValueError(
                    f"{name}: has no tensor {source}; save the whole model anew."
                ) from None
            params[path] = wanted
            continue
        if x.shape != wanted.shape or x.dtype.kind in "iu":
            raise ValueError(
                f"{name}: {source} does not fit config.json, or is quantized; save the model anew, "
                "in floats."
            )
        params[path] = jax.device_put(x.astype(np.float32, copy=False))
    return nest(params)


def read_parameter(
    path: str, config: dict[str, Any], tensors: Mapping[str, np.ndarray]
) -> np.ndarray:
    """Reads the parameter of a path such as "encoder/layer_0/query/kernel"; KeyError if missing."""
    family = FAMILIES[config["model_type"]]
    x = tensors[plain_name(_tensor_name(path, family), family)]
    if path == "encoder/positions":
        return x[_first_position(config) :]
    return x.T if path.endswith("kernel") else x  # PyTorch stores [out, in]


def to_tensors(config: dict[str, Any], params: Any) -> dict[str, np.ndarray]:
    """Returns the `state_dict` of a classifier."""
    tensors = {}
    for path, x in named_leaves(jax.device_get(params)):
        x = np.pad(x, ((_first_position(config), 0), (0, 0))) if path == "encoder/positions" else x
        source = _tensor_name(path, FAMILIES[config["model_type"]])
        tensors[source] = np.ascontiguousarray(x.T if path.endswith("kernel") else x)
    return tensors


def _first_position(config: dict[str, Any]) -> int:
    """Returns the embedding row of a text's first position: 0, in RoBERTa the padding id + 1."""
    is_roberta = FAMILIES[config["model_type"]].prefix == _ROBERTA.prefix
    return config.get("pad_token_id", 1) + 1 if is_roberta else 0


def _tensor_name(path: str, family: Family) -> str:
    """Returns what transformers calls the parameter of a path, in a classifier of the family."""
    *owner, leaf = path.split("/")
    kind = "bias" if leaf == "bias" else "weight"
    match owner:
        case ["encoder"]:
            return f"{family.prefix}.embeddings.{_EMBEDDINGS[leaf]}_embeddings.weight"
        case ["encoder", "norm"]:
            return f"{family.prefix}.embeddings.LayerNorm.{kind}"
        case ["encoder", layer, part]:
            number = layer.removeprefix("layer_")
            return f"{family.prefix}.{family.stack}.layer.{number}.{family.layer[part]}.{kind}"
        case _:
            return f"{family.pooler if owner == ['pooler'] else family.head}.{kind}"


def plain_name(name: str, family: Family) -> str:
    """Returns the one name of a tensor that checkpoints name in several ways."""
    # Encoders without a head have no prefix, and early checkpoints TensorFlow's names of norms.
    name = name.removeprefix(f"{family.prefix}.")
    return name.replace("Norm.gamma", "Norm.weight").replace("Norm.beta", "Norm.bias")
