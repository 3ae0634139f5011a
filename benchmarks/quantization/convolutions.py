"""Compares quantized ResNets with float32 and ONNX Runtime int8: single-core latency and error.

    taskset -c 0 python benchmarks/quantization/convolutions.py resnet18 resnet50
    taskset -c 0 python benchmarks/quantization/convolutions.py --layers

Prints milliseconds for 1 and 8 images, and how far the logits are from float32. The images are
random crops of photographs: scikit-learn's two, or those given. The first half of the photographs
calibrates, the second half tests. ONNX Runtime gets batch normalization folded in, and static int8
as it recommends for x86: unsigned activations, signed weights with a scale for each channel.

`--layers` times single convolutions by each method instead, for the thresholds between these.
"""

import argparse
import dataclasses
import functools
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import gossamer.benchmarks._harness  # noqa: F401, which switches ONNX Runtime's telemetry off

# isort: split
import jax
import jax.numpy as jnp
import numpy as np
import onnx
import onnxruntime
from onnxruntime import quantization as onnx_quantization
from PIL import Image
from sklearn.datasets import load_sample_images

from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._harness.hub_resnets import (
    DEVIATION,
    MEAN,
    JaxLayers,
    convolve,
    load_params,
    resnet,
)
from gossamer.benchmarks._harness.turns import alternate
from gossamer.core.quantization import deployed, load_pretrained, quantize_pretrained
from gossamer.core.quantization._tracing import convolution_methods
from gossamer.core.quantization._tracing.layouts import Axes, Layout
from gossamer.core.quantization._tracing.stored import BY_ROW, Stored
from gossamer.core.quantization.pretrained import _rounding
from gossamer.speech.recognizers.deployment.graph import Graph

Params = dict[str, Any]

SIDE = 224  # pixels
CALIBRATION_BATCHES, BATCH = 5, 4
TESTED_IMAGES = 32
LAYER_SIDE = 80  # pixels
LAYERS = (  # the side of the kernel, its channels and its outputs
    *((1, 24, 144), (1, 144, 24), (1, 144, 96), (3, 3, 64), (7, 3, 64), (3, 16, 32), (3, 16, 64)),
    *((3, 48, 48), (1, 32, 32), (1, 32, 192), (1, 64, 64), (1, 256, 32), (1, 256, 64), (3, 32, 8)),
    *((3, 32, 16), (3, 32, 32), (3, 128, 16)),
)


@dataclasses.dataclass
class OnnxLayers:
    """Operations that add nodes to a graph, for images with channels first."""

    params: Params
    graph: Graph

    def add(self, x: str, y: str) -> str:
        """The sum of a block and its shortcut."""
        return self.graph.add("Add", x, y)

    def relu(self, x: str) -> str:
        """The rectifier."""
        return self.graph.add("Relu", x)

    def convolve(self, x: str, name: str, norm: str, stride: int) -> str:
        """A convolution into which its batch normalization is folded."""
        kernel = self.params[f"{name}.weight"] * self.params[f"{norm}.scale"][:, None, None, None]
        weights = map(self.graph.constant, (kernel, self.params[f"{norm}.bias"]))
        pads = [kernel.shape[-1] // 2] * 4
        return self.graph.add("Conv", x, *weights, strides=[stride] * 2, pads=pads)

    def pool(self, x: str) -> str:
        """The maximum of 3 x 3 pixels, with a stride of 2."""
        return self.graph.add("MaxPool", x, kernel_shape=[3, 3], strides=[2, 2], pads=[1] * 4)

    def classify(self, x: str) -> str:
        """Logits of the mean pixel."""
        features = self.graph.add("Flatten", self.graph.add("GlobalAveragePool", x))
        weights = (self.graph.constant(self.params[f"fc.{name}"]) for name in ("weight", "bias"))
        return self.graph.add("Gemm", features, *weights, transB=1)


def apply(params: Params, images: jax.Array) -> jax.Array:
    """Logits ``[batch, 1000]`` of images ``[batch, height, width, 3]``."""
    return resnet(JaxLayers(params), images)


def crop(photographs: Sequence[Image.Image], number: int) -> np.ndarray:
    """Normalized random squares, whose side is at least half of a photograph's shorter one."""
    random, crops = np.random.default_rng(0), []
    for index in range(number):
        photograph = photographs[index % len(photographs)]
        side = random.uniform(0.5, 1) * min(photograph.size)
        left, top = (random.uniform(0, size - side) for size in photograph.size)
        crops.append(photograph.resize((SIDE, SIDE), box=(left, top, left + side, top + side)))
    return (np.array(crops, np.float32) / 255 - MEAN) / DEVIATION


def onnx_feed(images: np.ndarray) -> dict[str, np.ndarray]:
    return {"images": np.ascontiguousarray(images.transpose(0, 3, 1, 2))}


class OnnxCalibration(onnx_quantization.CalibrationDataReader):
    """Gives batches to ONNX Runtime's quantizer."""

    def __init__(self, batches: Sequence[np.ndarray]):
        self._feeds = map(onnx_feed, batches)

    def get_next(self) -> Any:
        """The inputs of the next batch; None after the last."""
        return next(self._feeds, None)


def onnx_sessions(params: Params, batches: Sequence[np.ndarray], stem: Path) -> dict[str, Any]:
    """The network in ONNX Runtime, in float32 and static int8; files are named after `stem`."""
    exact, rounded = stem.with_suffix(".float32.onnx"), stem.with_suffix(".int8.onnx")
    if not rounded.exists():
        graph = Graph("resnet")
        images = graph.input("images", ["batch", 3, SIDE, SIDE])
        graph.output("logits", resnet(OnnxLayers(params, graph), images), ["batch", 1000])
        onnx.save(graph.to_model(), exact)
        onnx_quantization.quantize_static(
            exact,
            rounded,
            OnnxCalibration(batches),
            per_channel=True,
            reduce_range=True,  # without VNNI, sums of full bytes saturate; the speed is the same
            activation_type=onnx_quantization.QuantType.QUInt8,
        )
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    paths = {"ONNX Runtime, float32": exact, "ONNX Runtime, int8": rounded}
    return {name: onnxruntime.InferenceSession(path, options) for name, path in paths.items()}


def least_milliseconds(contenders: dict[str, Callable[[], Any]], turns: int) -> dict[str, float]:
    times = alternate(contenders, turns, clock=time.process_time)
    return {name: 1e3 * min(seconds) for name, seconds in times.items()}


def compare_networks(model: str, photographs: list[Image.Image], folder: Path, turns: int) -> None:
    """Prints a row for each way to run a ResNet."""
    half, original = len(photographs) // 2, load_params(model)
    batches = np.split(crop(photographs[:half], CALIBRATION_BATCHES * BATCH), CALIBRATION_BATCHES)
    tested = crop(photographs[half:], TESTED_IMAGES)
    params = {name: x.transpose(2, 3, 1, 0) if x.ndim == 4 else x for name, x in original.items()}
    params = jax.tree.map(jnp.asarray, params)
    if not (path := folder / f"{model}.safetensors").exists():
        quantize_pretrained(apply, params, batches, show_progress=False).save(path)
    small = load_pretrained(path, apply)
    sessions = onnx_sessions(original, batches, folder / model)
    programs = {
        "XLA, float32": (jax.jit(apply), params),
        "ours": (jax.jit(small.apply), small.params),
    }

    def contenders(images: np.ndarray) -> dict[str, Callable[[], Any]]:
        x, feed = jnp.asarray(images), onnx_feed(images)
        ours = {name: functools.partial(*program, x) for name, program in programs.items()}
        return ours | {name: functools.partial(x.run, None, feed) for name, x in sessions.items()}

    one, eight = (least_milliseconds(contenders(tested[:size]), turns) for size in (1, 8))
    runs = [contenders(images) for images in np.split(tested, TESTED_IMAGES // 8)]
    logits = {name: np.reshape([run[name]() for run in runs], (-1, 1000)) for name in one}
    exact = jax.nn.log_softmax(logits["XLA, float32"])
    print(f"{model}: {small.report}")
    print(f"{'':24}{'1 image':>10}{'8 images':>10}{'KL, nats':>10}{'same class':>12}")
    for name, rounded in logits.items():
        divergence = np.mean(np.sum(np.exp(exact) * (exact - jax.nn.log_softmax(rounded)), -1))
        same = np.mean(rounded.argmax(-1) == exact.argmax(-1))
        print(f"{name:24}{one[name]:10.1f}{eight[name]:10.1f}{divergence:10.4f}{same:12.0%}")


def draw_stored(shape: tuple[int, ...], bits: int, method: str) -> Stored:
    """A kernel ``[height, width, in, out]`` of arbitrary codes, without compiling anything."""
    layout = Layout(shape, Axes((), (0, 1, 2), (3,)))
    rounding = functools.partial(
        _rounding.round_weight, layout=layout, bits=bits, convolution=method
    )
    shapes = jax.eval_shape(rounding, np.zeros(shape, np.float32), None, None)
    stored = jax.tree.map(lambda x: jax.device_put(np.ones(x.shape, x.dtype)), shapes)
    return dataclasses.replace(stored, activation=BY_ROW)


def compare_layers(turns: int) -> None:
    """Prints the nanoseconds for a pixel of narrow convolutions, and the method that is chosen."""
    print("taps    in   out  float32   4 bits   8 bits  chosen")
    for side, channels, outputs in LAYERS:
        x = jax.device_put(np.ones((1, LAYER_SIDE, LAYER_SIDE, channels), np.float32))
        kernel = jax.device_put(np.ones((side, side, channels, outputs), np.float32))
        contenders = {"float32": functools.partial(jax.jit(convolve), kernel, x)}
        method = convolution_methods.PATCHES if channels % 32 else convolution_methods.PIXELS
        for bits in 4, 8:
            stored = draw_stored(kernel.shape, bits, method)
            contenders[f"{bits} bits"] = functools.partial(jax.jit(deployed(convolve)), stored, x)
        times = least_milliseconds(contenders, turns).values()
        row = "".join(f"{1e6 * milliseconds / LAYER_SIDE**2:9.0f}" for milliseconds in times)
        chosen = (
            method if convolution_methods.is_faster(method, side**2, channels, outputs) else "float"
        )
        print(f"{side**2:4}{channels:6}{outputs:6}{row}  {chosen}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description="Quantized ResNets against their peers.")
    parser.add_argument("models", nargs="*", default=["resnet18"], help="resnet18, resnet50, ...")
    parser.add_argument("--photographs", nargs="+", type=Path, help="at least two")
    parser.add_argument("--folder", type=Path, help="keeps the quantized networks for the next run")
    parser.add_argument("--layers", action="store_true")
    parser.add_argument("--turns", type=int, default=5)
    options = parser.parse_args()
    if options.layers:
        return compare_layers(options.turns)
    photographs = [Image.open(path).convert("RGB") for path in options.photographs or ()]
    photographs = photographs or [*map(Image.fromarray, load_sample_images()["images"])]
    with tempfile.TemporaryDirectory() as temporary:
        folder = options.folder or Path(temporary)
        folder.mkdir(parents=True, exist_ok=True)
        for model in options.models:
            compare_networks(model, photographs, folder, options.turns)
    return None


if __name__ == "__main__":
    plain_errors.run(main)
