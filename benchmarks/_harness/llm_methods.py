"""The ways to quantize SmolLM2 that `llm_formats` compares; each returns dequantized weights.

Calibration and scoring use rows of 128 tokens, with which the stored results were measured.
"""

import dataclasses
import functools
import importlib
import json
import re
import resource
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

import gguf
import jax
import numpy as np
import optax
import safetensors.numpy
from tokenizers import Tokenizer

import gossamer
from gossamer.core.jax_tools import trees

from .llama_cpp_programs import Programs, cpu_seconds, run

sys.path.append(str(Path(__file__).parents[2] / "examples"))
example: Any = importlib.import_module("lora_qat_to_gguf")
llama: Any = example.llama

TEXTS = "novel", "wikipedia"
SCORED_WINDOWS = {"test": 160, "validation": 32}  # of 128 tokens, from each text
METHODS = (
    *("q4_0, nearest", "q4_0, llama.cpp", "iq4_nl, llama.cpp", "q4_0, calibrated"),
    *("q4_0, distill 3e-4", "q4_0, trainable 1e-4"),
    *(
        f"{name}, {method}"
        for name in ("int4", "mxfp4", "nvfp4")
        for method in ("nearest", "llm-compressor", "calibrated")
    ),
)
_TUNED_MODEL = "135M"  # The other model is quantized as it was published.
_TRAINING_STEPS = 48  # after calibration, on four windows each
_CALIBRATION_WINDOWS = 32  # of each of the two texts
_LENGTH = 128
Tree = dict[str, Any]


@dataclasses.dataclass
class Study:
    """One model, with the folder that has its texts and keeps its files."""

    size: str
    folder: Path
    split: str
    programs: Programs | None
    peer: Path | None
    costs: dict[str, float] = dataclasses.field(default_factory=dict)

    def measure(self, name: str) -> dict[str, Any]:
        """Quantizes by a method; returns its costs, and the loss of each batch of each text."""
        self.config, base, self.tokenizer = llama.load(f"HuggingFaceTB/SmolLM2-{self.size}")
        self.model = functools.partial(llama.apply, self.config)
        self.params = {"base": base}
        if self.size == _TUNED_MODEL:
            self.params["adapters"] = self._load_adapters()
        weights = jax.device_put({"base": self._quantize(name)})

        @jax.jit
        def loss(weights: Tree, batch: np.ndarray) -> jax.Array:
            logits = self.model(weights, batch[:, :-1])
            return optax.softmax_cross_entropy_with_integer_labels(logits, batch[:, 1:]).mean()

        losses = {}
        for text in TEXTS:
            windows = self._read(f"{text}-{self.split}")[: SCORED_WINDOWS[self.split]]
            losses[text] = [float(loss(weights, x)) for x in windows.reshape(-1, 8, _LENGTH + 1)]
        return losses | self.costs

    def _quantize(self, name: str) -> Tree:
        format_name, _, method = name.partition(", ")
        if name == "float":
            return self._merge()
        if method == "llama.cpp":
            return self._run_llama_cpp(format_name.upper())
        if method == "llm-compressor":
            return self._run_llm_compressor(format_name)
        options = {"max_weight": 16.0} if name == "nvfp4, nearest" else {}
        policy = getattr(gossamer, format_name)(keep="base/token_embd", **options)
        if method == "nearest":
            model, params = gossamer.quantize(self.model, policy), {"base": self._merge()}
            jax.eval_shape(model, params, self._read("novel-train")[:1])
            return gossamer.round_weights(model, params)["base"]
        small = self._calibrate(format_name, policy, again=method == "calibrated")
        if method != "calibrated":
            small = self._train_calibrated(small, *method.split())
        if format_name == "q4_0":
            self._write_gguf("ours", gossamer.quantized_weights(small)["base"])
        return gossamer.round_weights(small)["base"]

    def _read(self, name: str) -> np.ndarray:
        return llama.read_windows(self.folder / f"{name}.txt", self.tokenizer, _LENGTH)

    def _calibration_batches(self) -> list[np.ndarray]:
        windows = [self._read(name)[:_CALIBRATION_WINDOWS] for name in ("novel-train", "general")]
        shuffled = np.random.default_rng(0).permutation(np.concatenate(windows)[:, :-1])
        return list(shuffled.reshape(-1, 4, _LENGTH))

    def _fine_tune(self) -> Tree:
        options = example.make_parser().parse_args(["text", "output"])
        mesh, windows = gossamer.make_mesh((2,), ("data",)), self._read("novel-train")
        return example.train(self.model, self.params["base"], windows, mesh, options)

    def _load_adapters(self) -> Tree:
        path = self.folder / "adapters.safetensors"
        if not path.exists():
            adapters = self._fine_tune()["adapters"]
            safetensors.numpy.save_file(dict(trees.named_leaves(adapters)), path)
        return trees.nest(safetensors.numpy.load_file(path))

    def _merge(self) -> Tree:
        layers = dict(self.params["base"]["layers"])
        for name, adapter in self.params.get("adapters", {}).items():
            layers[name] = layers[name] + llama.LORA_SCALE * adapter["lora_a"] @ adapter["lora_b"]
        return self.params["base"] | {"layers": layers}

    def _calibrate(self, format_name: str, policy: Any, *, again: bool) -> Any:
        path = self.folder / f"{format_name}.safetensors"
        if again or not path.exists():
            start, has_adapters = cpu_seconds(), "adapters" in self.params
            options = {"policy": policy, "lora": has_adapters, "compare": False}
            small = gossamer.quantize_pretrained(
                self.model, self.params, self._calibration_batches(), **options
            )
            jax.block_until_ready(small.params)
            self._note_costs(cpu_seconds() - start, resource.RUSAGE_SELF)
            small.save(path)
        return gossamer.load_pretrained(path, self.model)

    def _train_calibrated(self, small: Any, method: str, learning_rate: str) -> Any:
        """Distills the float model on new text: into the scales, or into all weights."""
        halves = [
            self._read(name)[_LENGTH:][: 2 * _TRAINING_STEPS + 12, :-1]
            for name in ("novel-train", "general")
        ]
        batches = list(np.stack(halves, axis=1).reshape(-1, 4, _LENGTH))
        start = cpu_seconds()
        if method == "distill":
            with tempfile.TemporaryDirectory() as run:
                options = {"steps": _TRAINING_STEPS, "learning_rate": float(learning_rate)}
                small = gossamer.distill(small, self.params, batches, run, **options)
        else:
            small = self._train_all_weights(small, batches[:_TRAINING_STEPS], float(learning_rate))
        self._note_costs(cpu_seconds() - start, resource.RUSAGE_SELF)
        return small

    def _train_all_weights(self, small: Any, batches: list[np.ndarray], peak_rate: float) -> Any:
        tx = optax.adam(optax.warmup_cosine_decay_schedule(0, peak_rate, 4, len(batches)))
        frozen, teacher = small.params["base"], jax.device_put({"base": self._merge()})

        def divergence(layers: Tree, frozen: Tree, teacher: Tree, batch: np.ndarray) -> jax.Array:
            logits = small.apply({"base": frozen | {"layers": layers}}, batch)
            return optax.softmax_cross_entropy(
                logits, jax.nn.softmax(self.model(teacher, batch))
            ).mean()

        @jax.jit(donate_argnums=(0, 1))
        def step(layers: Tree, state: Any, *others: Any) -> tuple[Any, Any]:
            updates, state = tx.update(jax.grad(divergence)(layers, *others), state)
            return optax.apply_updates(layers, updates), state

        layers = gossamer.trainable(frozen["layers"])
        state, frozen = tx.init(layers), frozen | {"layers": {}}
        for batch in batches:
            layers, state = step(layers, state, frozen, teacher, batch)
        return gossamer.pack_model(small, {"base": frozen | {"layers": layers}})

    def _note_costs(self, seconds: float, who: int) -> None:
        peak_kilobytes = resource.getrusage(who).ru_maxrss  # on Linux
        self.costs |= {"seconds": round(seconds), "GB": round(peak_kilobytes / 1e6, 1)}

    def _write_gguf(self, name: str, base: Tree, *matrix_format: Any) -> Path:
        path = self.folder / f"{name}.gguf"
        example.write_gguf(path, base, self.config, self.tokenizer, *matrix_format)
        self.costs["MB"] = round(path.stat().st_size / 1e6, 1)
        return path

    def _run_llama_cpp(self, kind: str) -> Tree:
        """Quantizes with an importance matrix; `--pure` gives all layers the same 4.5 bits."""
        if self.programs is None:
            raise ValueError("llama.cpp's methods need `--programs`.")
        merged, windows = self._merge(), np.concatenate(self._calibration_batches())
        exact, output = (
            self._write_gguf("float", merged, example.Format.F32),
            self.folder / f"{kind}.gguf",
        )
        text, importance = self.folder / "calibration.txt", self.folder / "importance.gguf"
        text.write_text(
            Tokenizer.from_file(str(self.tokenizer)).decode(windows.ravel().tolist()),
            encoding="utf-8",
        )
        quantizing = "--pure", "--token-embedding-type", "q8_0", "--imatrix", importance
        start = cpu_seconds()
        self.programs.measure_importance(exact, text, _LENGTH, importance)
        self.programs.quantize(exact, output, kind, *quantizing)
        self._note_costs(cpu_seconds() - start, resource.RUSAGE_CHILDREN)
        self.costs["MB"] = round(output.stat().st_size / 1e6, 1)

        tensors = {tensor.name: tensor for tensor in gguf.GGUFReader(output).tensors}
        half_head = self.config["hidden_size"] // self.config["num_attention_heads"] // 2

        def read(name: str, layer: int) -> np.ndarray:
            tensor = tensors[f"blk.{layer}.{name}.weight"]
            weight = gguf.dequantize(tensor.data, tensor.tensor_type)
            if name in ("attn_q", "attn_k"):  # from pairs of neighbors to the halves of a head
                weight = (
                    weight.reshape(-1, half_head, 2, weight.shape[-1])
                    .swapaxes(1, 2)
                    .reshape(weight.shape)
                )
            return weight

        return _replace_matrices(merged, read)

    def _run_llm_compressor(self, format_name: str) -> Tree:
        if self.peer is None:
            raise ValueError("llm-compressor's methods need `--peer`.")
        merged = self._merge()
        tensors = {"embed_tokens": merged["token_embd"], "norm": merged["output_norm"]}
        for name, stack in merged["layers"].items():
            tensors |= {f"layers.{n}.{llama.HUB_NAMES[name]}": x.T for n, x in enumerate(stack)}
        with tempfile.TemporaryDirectory() as temporary:
            folder = Path(temporary)
            tensors = {
                f"model.{name}.weight": np.ascontiguousarray(x) for name, x in tensors.items()
            }
            safetensors.numpy.save_file(tensors, folder / "model.safetensors", {"format": "pt"})
            (folder / "config.json").write_text(json.dumps(self.config), encoding="utf-8")
            for name in "tokenizer.json", "tokenizer_config.json":
                shutil.copyfile(self.tokenizer.with_name(name), folder / name)
            np.save(folder / "tokens.npy", np.concatenate(self._calibration_batches()))
            script, output = Path(__file__).with_name("llm_compressor_peer.py"), folder / "output"
            printed = run(
                [self.peer, "-P", script, folder, folder / "tokens.npy", format_name, output]
            )
            found = safetensors.numpy.load_file(output)
        (seconds,) = re.findall(r"^seconds: (.*)", printed, re.MULTILINE)
        self._note_costs(float(seconds), resource.RUSAGE_CHILDREN)
        return _replace_matrices(
            merged, lambda name, n: found[f"model.layers.{n}.{llama.HUB_NAMES[name]}"]
        )


def _replace_matrices(base: Tree, read: Any) -> Tree:
    """Replaces the layers' matrices with ``read(name, layer)``, which is ``[out, in]``."""
    layers = {
        name: np.stack([read(name, layer).T for layer in range(len(stack))])
        for name, stack in base["layers"].items()
        if stack.ndim == 3
    }
    return base | {"layers": base["layers"] | layers}
