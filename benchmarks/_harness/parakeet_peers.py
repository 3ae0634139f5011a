"""Other programs that run Parakeet v3 on a processor, each as a function from samples to text.

All have the weights of `nvidia/parakeet-tdt-0.6b-v3`, search greedily, and take float32 samples at
16 kHz.  Opening a peer loads it; calling the result only transcribes.

transformers, in float32:

    pip install torch transformers

ONNX Runtime, in int8, with the features and the search of onnx-asr.  `open_onnx` exports the model
of transformers at its first call:

    pip install torch transformers onnx onnxruntime onnx-asr

transcribe.cpp, a ggml program.  Build it for the processor, in a checkout of
`handy-computer/transcribe.cpp` at the version of its Python package:

    pip install transcribe-cpp
    cmake -B build -DTRANSCRIBE_BUILD_SHARED=ON -DTRANSCRIBE_BUILD_TOOLS=ON
    cmake --build build
    export TRANSCRIBE_LIBRARY=$PWD/build/src/libtranscribe.so
    uv run --project scripts/envs/parakeet scripts/convert-parakeet.py nvidia/parakeet-tdt-0.6b-v3
    build/bin/transcribe-quantize models/parakeet*/*-F32.gguf Q4_K_M.gguf --quant Q4_K_M

With AVX2, Q4_K_M is faster than Q4_0 and Q8_0.
"""

import functools
import gc
import json
import shutil
import tempfile
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from gossamer.benchmarks._harness import peers

MODEL = "nvidia/parakeet-tdt-0.6b-v3"
RATE = 16_000
Transcribe = Callable[[np.ndarray], str]


def open_transformers(cores: int) -> Transcribe:
    """Loads `ParakeetForTDT` in float32, and sets torch's threads for the whole process."""
    peers.require("torch").set_num_threads(cores)
    model, processor = load_transformers()
    # `generate` derives a sufficient limit from the number of frames, and warns of it every time.
    warnings.filterwarnings("ignore", "Using the model-agnostic default `max_length`")

    def transcribe(samples: np.ndarray) -> str:
        inputs = processor(samples, sampling_rate=RATE, return_tensors="pt")
        output = model.generate(**inputs, return_dict_in_generate=True)
        return processor.batch_decode(output.sequences, skip_special_tokens=True)[0]

    return transcribe


def open_onnx(folder: str | Path, cores: int) -> Transcribe:
    """Loads the int8 model in `folder` with onnx-asr; exports it first if the folder is empty."""
    onnx_asr = peers.require("onnx_asr", "onnx-asr")
    options = peers.require("onnxruntime").SessionOptions()
    options.intra_op_num_threads = cores
    folder = Path(folder)
    if not any(folder.glob("*")):
        _export_onnx(folder)
    model = onnx_asr.load_model(
        "nemo-conformer-tdt",
        folder,
        quantization="int8",
        sess_options=options,
        providers=["CPUExecutionProvider"],
    )
    return lambda samples: model.recognize(samples, sample_rate=RATE)


def open_ggml(path: str | Path, cores: int) -> Transcribe:
    """Loads a GGUF file with transcribe.cpp."""
    transcribe_cpp = peers.require("transcribe_cpp", "transcribe-cpp")
    transcribe_cpp.set_log_callback(None)
    session = transcribe_cpp.Model(str(path), backend="cpu").session(n_threads=cores)
    return lambda samples: session.run(samples).text


def load_transformers(**options: str) -> tuple[Any, Any]:
    """The float32 model and its processor."""
    transformers = peers.require("transformers")
    model = transformers.ParakeetForTDT.from_pretrained(MODEL, dtype="float32", **options)
    return model, transformers.AutoProcessor.from_pretrained(MODEL)


def _export_onnx(folder: Path) -> None:
    """Writes the model with int8 products and LSTMs, under the names that onnx-asr reads."""
    quantization = peers.require("onnxruntime.quantization")
    with tempfile.TemporaryDirectory() as scratch:
        _export_float32(Path(scratch))
        gc.collect()  # frees torch's weights before the quantizer makes its copies
        folder.mkdir(parents=True, exist_ok=True)
        for network in ("encoder", "decoder_joint"):
            quantization.quantize_dynamic(
                Path(scratch, f"{network}-model.onnx"),
                folder / f"{network}-model.int8.onnx",
                op_types_to_quantize=["MatMul", "LSTM"],
                weight_type=quantization.QuantType.QInt8,
                per_channel=True,
                reduce_range=True,  # without VNNI, sums of full-range products can saturate
            )
        for name in ("vocab.txt", "config.json"):
            shutil.copy(Path(scratch, name), folder)


def _export_float32(folder: Path) -> None:
    """Writes both networks, the vocabulary and the settings."""
    model, processor = load_transformers(attn_implementation="eager")
    _export_encoder(model, folder / "encoder-model.onnx")
    _export_decoder(model, folder / "decoder_joint-model.onnx")

    tokens = processor.tokenizer.convert_ids_to_tokens(range(model.config.vocab_size))
    tokens[model.config.blank_token_id] = "<blk>"
    vocabulary = "".join(f"{token} {index}\n" for index, token in enumerate(tokens))
    (folder / "vocab.txt").write_text(vocabulary, encoding="utf-8")
    settings = {"features_size": model.config.encoder_config.num_mel_bins}
    (folder / "config.json").write_text(json.dumps(settings))


def _export_encoder(model: Any, path: Path) -> None:
    """Exports the encoder for one recording at a time, which needs no masks."""
    torch = peers.require("torch")

    def multiply(pointwise: Any, frames: Any) -> Any:
        return (frames.transpose(1, 2) @ pointwise.weight).transpose(1, 2)

    # As matrix products, pointwise convolutions become MatMulInteger instead of ConvInteger.
    for block in model.encoder.layers:
        for pointwise in (block.conv.pointwise_conv1, block.conv.pointwise_conv2):
            pointwise.weight = torch.nn.Parameter(pointwise.weight[:, :, 0].T.contiguous())
            pointwise.forward = functools.partial(multiply, pointwise)

    def encode(features: Any, length: Any) -> tuple[Any, Any]:
        frames = model.get_audio_features(features.transpose(1, 2)).pooler_output
        subsampling = model.config.encoder_config.subsampling_factor
        return frames.transpose(1, 2), (length + subsampling - 1) // subsampling

    examples = {
        "audio_signal": torch.zeros(1, model.config.encoder_config.num_mel_bins, 100),
        "length": torch.tensor([100]),
    }
    axes = {"audio_signal": {2: "features"}, "outputs": {2: "frames"}}
    _trace(model, encode, examples, ["outputs", "encoded_lengths"], axes, path)


def _export_decoder(model: Any, path: Path) -> None:
    """Exports one step of the predictor and the joiner."""
    torch = peers.require("torch")
    predictor = model.decoder

    def step(frame: Any, token: Any, length: Any, hidden: Any, cell: Any) -> tuple[Any, ...]:
        output, (hidden, cell) = predictor.lstm(predictor.embedding(token), (hidden, cell))
        logits = model.joint(predictor.decoder_projector(output), frame.transpose(1, 2))
        return logits, length + 0, hidden, cell  # onnx-asr feeds `length`, so it must be used

    layers, width = model.config.num_decoder_layers, model.config.decoder_hidden_size
    examples = {
        "encoder_outputs": torch.zeros(1, width, 1),
        "targets": torch.tensor([[0]]),
        "target_length": torch.tensor([1]),
        "input_states_1": torch.zeros(layers, 1, width),
        "input_states_2": torch.zeros(layers, 1, width),
    }
    outputs = ["outputs", "prednet_lengths", "output_states_1", "output_states_2"]
    _trace(model, step, examples, outputs, {}, path)


def _trace(
    model: Any,
    function: Callable[..., tuple[Any, ...]],
    examples: dict[str, Any],
    outputs: list[str],
    dynamic_axes: dict[str, dict[int, str]],
    path: Path,
) -> None:
    """Writes a function of the model's weights as ONNX; `examples` names its inputs."""
    torch = peers.require("torch")
    module = torch.nn.ModuleList([model]).eval().requires_grad_(False)
    module.forward = function
    torch.onnx.export(
        module,
        tuple(examples.values()),
        str(path),
        input_names=list(examples),
        output_names=outputs,
        dynamic_axes=dynamic_axes,
        opset_version=17,
        dynamo=False,
    )
