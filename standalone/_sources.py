"""Finds the ONNX graph of a model, and how the model takes its inputs and gives its answer."""

import dataclasses
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from ..core.models import model_files, onnx_files, tensor_files
from ..core.models.model_files import ModelFiles
from ..core.onnx_graphs import OnnxNetwork, from_onnx
from ..core.onnx_graphs.positions import limit_length
from . import _embeddings, _images, _sounds
from ._heads import SPAN_OUTPUTS, Head
from ._images import ImageReader
from ._sounds import WAVEFORM, SoundReader
from ._texts import FIELDS, MASK, TextReader

Reader = TextReader | ImageReader | SoundReader

_AUTO_CLASSES = {  # of transformers, by the end of an architecture's name
    "ForSequenceClassification": "AutoModelForSequenceClassification",
    "ForTokenClassification": "AutoModelForTokenClassification",
    "ForImageClassification": "AutoModelForImageClassification",
    "ForQuestionAnswering": "AutoModelForQuestionAnswering",
    "ForCTC": "AutoModelForCTC",
    "ForMaskedLM": "AutoModel",
    "Model": "AutoModel",
}
_BART_CLASSIFIER = "BartForSequenceClassification"  # Its decoder runs once, without a cache.
_STATES = "last_hidden_state", "token_embeddings"  # as exporters name an encoder's output
_NO_DECODERS = (
    "decoders that generate with a cache are not supported. Pass an ONNX file of the encoder only, "
    "or use `gossamer.quantize_pretrained` on a JAX implementation of the decoder."
)
_USUAL_MAX_LENGTH = 512


class Source(NamedTuple):
    """A model in float."""

    path: Path  # of its ONNX file
    network: OnnxNetwork
    reader: Reader | None = None  # None for a bare file, which takes arrays
    head: Head | None = None
    is_export: bool = False  # whether gossamer made that file, from the model's checkpoint


def open_source(name: str) -> Source:
    """Opens an ONNX file, or a model of the hub or in a folder."""
    if Path(name).is_file() or (name.lower().endswith(".onnx") and not Path(name).is_dir()):
        return Source(Path(name), from_onnx(name))
    files = model_files.open_model(name)
    if files.is_adapter:
        raise ValueError(
            f"{name}: this is an adapter, not a full model. Merge it into its base model with "
            "PEFT's `merge_and_unload`, save the merged model, and quantize that."
        )
    config = files.read_json("config.json")
    auto_class = _choose_class(files, config)
    reader = _find_signal_reader(files, config, auto_class)
    image_size = reader.crop if isinstance(reader, ImageReader) else ()
    recipe = {}
    if auto_class == "AutoModel":
        recipe = _embeddings.read_pooling(files, is_image=bool(image_size))

    # A model's own graph serves only if its inputs can be made; else the checkpoint is exported.
    tokenizer = None if reader else files.find("tokenizer.json")
    own = _open_own_graph(files, config, auto_class) if reader or tokenizer else None
    if own is None:
        folder = onnx_files.export_once(files, auto_class, image_size)
        path, tokenizer = folder / "model.onnx", folder / "tokenizer.json"
        config |= json.loads((folder / "labels.json").read_text(encoding="utf-8"))
        network = from_onnx(path)
    else:
        path, network = own
    names = [given.name for given in network.apply.inputs]
    if reader is None:
        reader = _make_text_reader(files, config, tokenizer, network, auto_class)
    elif isinstance(reader, SoundReader):
        _check_inputs(files, names, [WAVEFORM, MASK])
        reader = dataclasses.replace(reader, names=names)
    head = _make_head(files, config, network.apply.graph.outputs, auto_class, recipe)
    return Source(path, network, reader, head, is_export=own is None)


def _open_own_graph(
    files: ModelFiles, config: Mapping[str, Any], auto_class: str
) -> tuple[Path, OnnxNetwork] | None:
    """Opens the graph that a model brings, unless it was exported for another task."""
    architecture = _name_architecture(config)
    # In the usual export of BART's classifier, a shape depends on the tokens.
    if architecture == _BART_CLASSIFIER or (path := onnx_files.find_own(files)) is None:
        return None
    network = from_onnx(path)
    outputs = network.apply.graph.outputs
    has_states, has_logits = not set(outputs).isdisjoint(_STATES), "logits" in outputs
    if auto_class == "AutoModel":
        fits = has_states or not (has_logits or architecture.endswith("ForMaskedLM"))
    elif auto_class == _AUTO_CLASSES["ForQuestionAnswering"]:
        fits = set(SPAN_OUTPUTS) <= set(outputs)
    else:
        fits = has_logits or not has_states
    if fits:
        return path, network
    if not files.has_float_weights():
        wanted = _STATES[0] if auto_class == "AutoModel" else "logits of its task"
        raise ValueError(
            f"{files.name}: the model's ONNX file was exported for a different task: it returns "
            f"{', '.join(outputs)}, not the {wanted}. Add the float checkpoint to the model folder "
            "so that it can be exported again, or pass the ONNX file directly with an .npz file of "
            "preprocessed inputs as `--samples`."
        )
    return None


def _name_architecture(config: Mapping[str, Any]) -> str:
    return (config.get("architectures") or ["Model"])[0]


def _choose_class(files: ModelFiles, config: Mapping[str, Any]) -> str:
    if not config:
        raise files.lacks("config.json", "model")
    if "pretrained_cfg" in config:  # of timm
        return _AUTO_CLASSES["ForImageClassification"]
    architecture = _name_architecture(config)
    has_decoder = config.get("is_encoder_decoder") and architecture != _BART_CLASSIFIER
    if has_decoder or any(x in architecture for x in ("LMHead", "CausalLM", "Generation")):
        raise ValueError(
            f"{files.name}: this model is a {architecture}, not an encoder, and {_NO_DECODERS}"
        )
    ending = next((x for x in _AUTO_CLASSES if architecture.endswith(x)), None)
    if ending is None:
        raise ValueError(
            f"{files.name}: the architecture {architecture} is not supported. It must be an "
            "encoder, a classifier, a CTC model or a question-answering model. Export the part "
            "that you need to ONNX, and pass that file."
        )
    return _AUTO_CLASSES[ending]


def _find_signal_reader(
    files: ModelFiles, config: Mapping[str, Any], auto_class: str
) -> ImageReader | SoundReader | None:
    """Finds how a model takes images or sound; None for a model of texts."""
    try:
        if "pretrained_cfg" in config:
            return _images.of_timm("pixel_values", config["pretrained_cfg"])
        if auto_class == _AUTO_CLASSES["ForCTC"]:
            # transformers 5 saves the extractor's settings among those of the processor.
            nested = files.read_json("processor_config.json").get("feature_extractor")
            return _sounds.of_transformers(nested or files.read_json("preprocessor_config.json"))
        if "vocab_size" in config:
            return None
        if not (processor := files.read_json("preprocessor_config.json")):
            raise ValueError(
                "the model's input type is unknown, because it has neither `vocab_size` in "
                "config.json nor a preprocessor_config.json"
            )
        return _images.of_transformers("pixel_values", processor, config.get("model_type", ""))
    except (KeyError, ValueError) as error:
        reason = f"the preprocessing config lacks {error}" if isinstance(error, KeyError) else error
        raise ValueError(
            f"{files.name}: {reason}. Export the model to ONNX, and pass that file with an .npz "
            "file of preprocessed inputs as `--samples`."
        ) from error


def _check_inputs(files: ModelFiles, names: Sequence[str], known: Sequence[str]) -> None:
    """Refuses a graph that lacks the first of the `known` inputs, or takes others."""
    if known[0] not in names or set(names) - set(known):
        raise ValueError(
            f"{files.name}: the model's ONNX graph has the inputs {', '.join(names)}, which do not "
            "match the outputs of a tokenizer or feature extractor. Pass the ONNX file directly "
            "with an .npz file of preprocessed inputs as `--samples`."
        )


def _make_text_reader(
    files: ModelFiles,
    config: Mapping[str, Any],
    tokenizer: Any,
    network: OnnxNetwork,
    auto_class: str,
) -> TextReader:
    names = [given.name for given in network.apply.inputs]
    _check_inputs(files, names, [*FIELDS])
    sentence_settings = files.read_json("sentence_bert_config.json")
    tokenizer_settings = files.read_json("tokenizer_config.json")
    lengths = sentence_settings.get("max_seq_length"), tokenizer_settings.get("model_max_length")
    most = config.get("max_position_embeddings", _USUAL_MAX_LENGTH)
    # Models of 514 positions are trained on 512 tokens, wherever they begin to count.
    most = _USUAL_MAX_LENGTH if most == _USUAL_MAX_LENGTH + 2 else most
    # The first length that is given, but no more than the model has positions.
    max_length = min(next(filter(None, lengths), most), most)
    pad_id = config.get("pad_token_id") or 0
    max_length = limit_length(network.apply.graph, network.params, int(max_length), pad_id)
    # Both move the characters of a text, to which labeled words and answers point.
    prompt, lowercases = "", False
    if auto_class in ("AutoModel", _AUTO_CLASSES["ForSequenceClassification"]):
        prompt = _embeddings.read_prompt(files)
        lowercases = bool(sentence_settings.get("do_lower_case"))
    if tokenizer_settings.get("truncation_side") not in (None, "left", "right"):
        raise ValueError(
            f'{files.name}: set `truncation_side` of tokenizer_config.json to "left" or "right".'
        )
    try:
        content = _set_case(tokenizer.read_text(encoding="utf-8-sig"), tokenizer_settings)
        # As in transformers, the settings overrule tokenizer.json.
        own_side = (json.loads(content).get("truncation") or {}).get("direction", "right")
        side = tokenizer_settings.get("truncation_side") or own_side.lower()
        reader = TextReader(content, max_length, pad_id, names, prompt, lowercases, side)
        reader.encode([""])  # so that a damaged tokenizer fails here
    except Exception:  # The library has no class of its own.
        raise tensor_files.damaged(tokenizer) from None
    return reader


def _set_case(tokenizer: str, settings: Mapping[str, Any]) -> str:
    """Lets `do_lower_case` of tokenizer_config.json overrule BERT's normalizer, as transformers."""
    parsed = json.loads(tokenizer)
    normalizer, lowercases = parsed.get("normalizer") or {}, settings.get("do_lower_case")
    if normalizer.get("type") != "BertNormalizer" or lowercases in (None, normalizer["lowercase"]):
        return tokenizer
    return json.dumps(parsed | {"normalizer": normalizer | {"lowercase": lowercases}})


def _make_head(
    files: ModelFiles,
    config: Mapping[str, Any],
    outputs: Sequence[str],
    auto_class: str,
    recipe: Mapping[str, Any],
) -> Head:
    if auto_class == "AutoModel":
        is_masked = "logits" in outputs or _name_architecture(config).endswith("ForMaskedLM")
        output = next(x for x in outputs if x in _STATES or not is_masked)
        return Head(output, "embedding", **recipe)
    if auto_class == _AUTO_CLASSES["ForQuestionAnswering"]:
        return Head(SPAN_OUTPUTS[0], "span")
    output = "logits" if "logits" in outputs else outputs[0]
    if auto_class == _AUTO_CLASSES["ForCTC"]:
        return Head(output, "ctc", labels=_read_alphabet(files, config))
    numbered = {x: f"LABEL_{x}" for x in range(config.get("num_labels", 2))}  # as in transformers
    names = config.get("id2label") or numbered
    labels = [names[number] for number in sorted(names, key=int)]
    if auto_class == _AUTO_CLASSES["ForTokenClassification"]:
        return Head(output, "tokens", labels=labels)
    if config.get("problem_type") == "multi_label_classification":
        return Head(output, "classes", labels=labels)
    return Head(output, "score" if len(labels) == 1 else "class", labels=labels)


def _read_alphabet(files: ModelFiles, config: Mapping[str, Any]) -> list[str]:
    """Reads the text of each label of CTC: a space between words, and nothing for the blank."""
    vocabulary, settings = files.read_json("vocab.json"), files.read_json("tokenizer_config.json")
    if not vocabulary or not all(isinstance(number, int) for number in vocabulary.values()):
        raise files.lacks("vocab.json of one language", "tokenizer")
    if "Phoneme" in settings.get("tokenizer_class", ""):  # which a space sets apart
        vocabulary = {f"{phoneme} ": number for phoneme, number in vocabulary.items()}
    delimiter = settings.get("word_delimiter_token") or "|"
    texts = {number: " " if x == delimiter else x for x, number in vocabulary.items()}
    texts[config.get("pad_token_id") or 0] = ""
    labels = [texts.get(number, "") for number in range(config.get("vocab_size", len(texts)))]
    return [x.lower() for x in labels] if settings.get("do_lower_case") else labels
