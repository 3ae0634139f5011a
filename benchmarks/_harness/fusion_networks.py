"""An RNN-T and its two language models with random weights, in gossamer, ONNX Runtime and PyTorch.

The weights are drawn as 4-bit integers. The other libraries get the same values in float32, and
make their int8 networks with their own dynamic quantization. All networks have the interface that
`speech.runtime.transcriber` searches with.
"""

import logging
import tempfile
import warnings
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
import onnx
from onnxruntime import quantization

from ...core.jax_tools import trees
from ...core.quantization.files import policy_description
from ...core.quantization.files.packed_file import Coded
from ...core.quantization.files.packing import leaves_by_name
from ...core.quantization.in_layers.sites import deploy_variables
from ...core.quantization.policy import is_quantized
from ...speech.networks.calibration import draw_variables
from ...speech.networks.language_model import LanguageModel
from ...speech.networks.policies import with_policy
from ...speech.networks.transducer import Transducer
from ...speech.recognizers.deployment import networks as onnx_graphs
from ...speech.runtime import packed_transducer
from ...speech.runtime.numpy_layers import ArrayNetwork, Layers, read_layers
from ...speech.runtime.transcriber.networks import Network, Runnable
from . import peers

POLICY = "int4_paper"
FEATURES = 240  # per 20 ms frame
Networks = dict[str, Runnable]

# For each network: the model that holds its weights, and its builders for gossamer and for ONNX.
_PARTS: dict[str, tuple[str, Any, Any]] = {
    "encoder": ("transducer", packed_transducer.encoder, onnx_graphs.encoder),
    "predictor": ("transducer", packed_transducer.predictor, onnx_graphs.predictor),
    "joiner": ("transducer", packed_transducer.joiner, onnx_graphs.joiner),
    "external": ("external", packed_transducer.language_model, onnx_graphs.language_model),
    "source": ("source", packed_transducer.language_model, onnx_graphs.language_model),
}


class Model(NamedTuple):
    """A float module, and its quantized variables by path."""

    module: Any
    variables: dict[str, Any]

    def dequantize(self) -> dict[str, Any]:
        """Returns the variables in float32, as nested dicts."""
        items = self.variables.items()
        return trees.nest({path: x.numbers if isinstance(x, Coded) else x for path, x in items})

    def layers(self) -> Layers:
        """Returns the layers in NumPy, as they would be read from a file."""
        header = policy_description.make_header(with_policy(self.module, POLICY), self.dequantize())
        return read_layers("drawn", "model", header, POLICY, self.variables)


def draw_model(module: Transducer | LanguageModel) -> Model:
    """Draws the variables that a model file under `POLICY` would hold."""
    inputs = [jax.ShapeDtypeStruct((1, 2), np.int32)]
    if isinstance(module, Transducer):
        inputs[:0] = [jax.ShapeDtypeStruct(x, np.float32) for x in ((1, 8, FEATURES), (1, 8))]
    quantized = with_policy(module, POLICY)

    def deploy(key: jax.Array) -> Any:
        return deploy_variables(quantized.policy, draw_variables(quantized, key, *inputs))

    generator, variables = np.random.default_rng(0), {}
    for path, leaf in leaves_by_name(jax.eval_shape(deploy, jax.random.key(0))).items():
        if is_quantized(leaf):
            codes = generator.integers(-7, 8, leaf.shape, np.int8)
            # A variance near 1 / fan-in keeps the activations away from slow subnormal floats.
            scale = np.full(leaf.scale.shape, 0.25 / np.sqrt(leaf.shape[-2]), np.float32)
            variables[path] = Coded(codes, scale, 4)
        elif path.startswith("clips/"):
            clip = 3.0 if "encoder_1/input" in path else 0.7  # features, or LSTM outputs
            variables[path] = np.full(leaf.shape, -clip if "clip_low" in path else clip, np.float32)
        else:
            variables[path] = generator.normal(0, 0.5, leaf.shape).astype(np.float32)
    return Model(module, variables)


def in_gossamer(models: dict[str, Model]) -> Networks:
    """Builds the networks as `gossamer transcribe` runs them: 4-bit weights and activations."""
    return {
        name: build(models[owner].layers(), models[owner].module.config)
        for name, (owner, build, _) in _PARTS.items()
    }


def in_onnx_runtime(models: dict[str, Model], *, int8: bool) -> Networks:
    """Builds the networks in ONNX Runtime; the encoder uses its fused LSTM operator."""
    networks: Networks = {}
    with tempfile.TemporaryDirectory() as folder:
        for name, (owner, _, build) in _PARTS.items():
            path = Path(folder) / f"{name}.onnx"
            onnx.save_model(build(models[owner].module, models[owner].dequantize(), "float"), path)
            if int8:
                logging.disable(logging.WARNING)  # the quantizer logs advice for every file
                # Without VNNI, full-range weights would saturate the kernels' 16-bit sums.
                quantization.quantize_dynamic(path, path, ["MatMul", "LSTM"], reduce_range=True)
                logging.disable(logging.NOTSET)
            networks[name] = Network(path)
    return networks


def in_pytorch(models: dict[str, Model], like: Networks, *, int8: bool) -> Networks:
    """Builds the networks in PyTorch, with the inputs and outputs of those in `like`."""
    torch = peers.require("torch")
    torch.set_num_threads(1)

    def load(layer: Any, arrays: dict[str, np.ndarray]) -> Any:
        layer.load_state_dict({name: torch.from_numpy(x) for name, x in arrays.items()})
        if not int8:
            return layer
        with warnings.catch_warnings(action="ignore"):  # it advises torchao, which has no LSTM
            return torch.ao.quantization.quantize_dynamic(torch.nn.Sequential(layer))[0]

    def linear(kernel: np.ndarray, bias: np.ndarray) -> Any:
        return load(torch.nn.Linear(*kernel.shape), {"weight": kernel.T, "bias": bias})

    def bidirectional(kernel: np.ndarray, recurrent: np.ndarray, bias: np.ndarray) -> Any:
        arrays = {}
        for direction, suffix in enumerate(("l0", "l0_reverse")):
            arrays[f"weight_ih_{suffix}"] = kernel[direction].T
            arrays[f"weight_hh_{suffix}"] = recurrent[direction].T
            arrays[f"bias_ih_{suffix}"] = bias[direction]
            arrays[f"bias_hh_{suffix}"] = np.zeros_like(bias[direction])
        return load(torch.nn.LSTM(kernel.shape[1], recurrent.shape[1], bidirectional=True), arrays)

    def stepper(params: Any, names: list[str], head: Any) -> Any:
        """Returns one step of an embedding, the LSTM layers of these names, and a head."""
        layers = [{key: x[0] for key, x in params[name].items()} for name in names]
        # As in the other two libraries, the first layer's input matmul is a table lookup.
        table = torch.from_numpy(params["embedding"]["embedding"] @ layers[0]["kernel"])
        inputs = [linear(x["kernel"], np.zeros_like(x["bias"])) for x in layers[1:]]
        recurrents = [linear(x["recurrent"], x["bias"]) for x in layers]

        def step(x: Any, *states: Any) -> list[Any]:
            next_states = []
            for layer, project in enumerate([table.__getitem__, *inputs]):
                hidden, cell = states[2 * layer : 2 * layer + 2]
                gates = project(x) + recurrents[layer](hidden)
                write, forget, candidate, output = gates.chunk(4, dim=1)
                cell = forget.sigmoid() * cell + write.sigmoid() * candidate.tanh()
                x = output.sigmoid() * cell.tanh()
                next_states += [x, cell]
            return [head(x), *next_states]

        return step

    def softmax_head(params: Any) -> Any:
        return torch.nn.Sequential(linear(**params["output"]), torch.nn.LogSoftmax(dim=1))

    params = models["transducer"].dequantize()["params"]
    depth = models["transducer"].module.config.encoder_layers
    lstms = [bidirectional(**params[f"encoder_{n + 1}"]) for n in range(depth)]
    projection, joiner_head = linear(**params["encoder_projection"]), softmax_head(params)

    def encode(frames: Any) -> list[Any]:
        x = frames[:, None]
        for lstm in lstms:
            x, _ = lstm(x)
        return [projection(x[:, 0])]

    functions = {
        "encoder": encode,
        "predictor": stepper(params, ["predictor"], linear(**params["predictor_projection"])),
        "joiner": lambda encoded, predicted: [joiner_head((encoded * predicted).tanh())],
    }
    for name in ("external", "source"):
        params = models[name].dequantize()["params"]
        layers = [f"layer_{n + 1}" for n in range(models[name].module.config.layers)]
        functions[name] = stepper(params, layers, softmax_head(params))

    def on_arrays(name: str) -> ArrayNetwork:
        @torch.inference_mode()
        def run(**inputs: np.ndarray) -> list[np.ndarray]:
            tensors = [torch.from_numpy(inputs[key]) for key in like[name].inputs]
            return [x.numpy() for x in functions[name](*tensors)]

        return ArrayNetwork(like[name].inputs, like[name].outputs, run)

    return {name: on_arrays(name) for name in functions}
