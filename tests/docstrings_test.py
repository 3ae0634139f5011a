"""The examples of docstrings run, and print what they say where they say it.

An example sees the names of its module, the well-known ones of `NAMES`, and what a reader would
bring, such as a loss or a recording: the fixture of that name.
"""

import ast
import doctest
import functools
import importlib
import re
import shutil
import types
from pathlib import Path

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core import hub, quantization
from gossamer.core.training import init_state, train_step
from gossamer.speech.corpora.corpus import PROMPTS

from . import onnx_models
from .physics.spins.crystals.files_test import tb2j
from .vision.models.torch_weights_test import state_of

ROOT = Path(gossamer.__file__).parent
NAMES = {
    "core": "gossip learners training",
    "core.asynchrony": "traces simulate",
    "core.asynchrony.schemes": "Pairwise",
    "core.asynchrony.stragglers": "equal straggler",
    "core.gossip": "mix topology",
    "core.gossip.topology": "complete one_peer_exponential random_ring ring",
    "core.gossip.topology_algebra": "lazy",
    "core.gradient_compression.low_rank": "power_sgd",
    "core.gradient_compression.optimizers": "sparse_adamw",
    "core.gradient_compression.sparsification": "scalecom",
    "core.quantization": "CHANNEL fixed gates max_abs pact_plus sawb sawb_plus",
    "core.quantization.policy": "Policy deploy fake_quantize weight_paths",
    "core.quantization.tensor": "matmul",
    "language.classification": "classifier",
    "language.hub.minilm": "load_minilm",
    "physics.excitons": "solve_exciton",
    "physics.excitons.materials": "find",
    "physics.spins": "Lattice SpinModel heat_bath",
    "physics.spins.crystals": "read",
    "speech.graphs": "ngram",
    "speech.graphs.hmm.tying": "monophones",
    "speech.graphs.ngram": "train",
    "vision.data": "open_data",
}
SLOW = ("distill", "run_ray", "judge_labels", "_temperature", "fit_material", "quantize_parts")
SLOW += (".explain", "Transducer", "Transformer", "Classifier", "Model", "Stream", "run_threads")
SLOW += ("solve_exciton", "absorption", "Explainer")


def list_examples():
    """Read from the source, so that nothing is imported before it is needed."""
    for top in ("core", "speech", "vision", "language", "physics", "cli"):
        for path in sorted((ROOT / top).rglob("*.py")):
            if ">>>" in (source := path.read_text(encoding="utf-8")):
                module = ".".join(path.relative_to(ROOT).with_suffix("").parts)
                module = module.removesuffix(".__init__")
                for node in ast.walk(ast.parse(source)):
                    has_text = isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef)
                    if has_text and ">>>" in (text := ast.get_docstring(node) or ""):
                        name = f"{module}.{getattr(node, 'name', '')}".rstrip(".")
                        marks = [pytest.mark.slow] * (name.endswith(SLOW) or is_simulation(text))
                        yield pytest.param(module, text, id=name, marks=marks)


def is_simulation(text):
    """Its long loops are worth the time that optimized machine code takes to compile."""
    return "_temperature(" in text


EXAMPLES = list(list_examples())
SIMULATIONS = [example for example in EXAMPLES if is_simulation(example.values[1])]


class Checker(doctest.OutputChecker):
    def check_output(self, want, got, optionflags):
        return not want or super().check_output(want, got, optionflags)


def look_up(name, module, request):
    """What a name means that an example does not define."""
    if name in dir(own := importlib.import_module(f"gossamer.{module}")):  # which loads it lazily
        return getattr(own, name)
    for bringer in (BY_MODULE.get(module, {}), BROUGHT):
        if name in bringer:
            return bringer[name](request)
    for home, names in NAMES.items():
        if name in names.split():
            found = importlib.import_module(f"gossamer.{home}")
            return getattr(found, name, None) or importlib.import_module(f"{found.__name__}.{name}")
    return {"gossamer": gossamer, "jax": jax, "jnp": jnp, "np": np, "optax": optax}[name]


@pytest.mark.slow
@pytest.mark.parametrize(("module", "text"), [x for x in EXAMPLES if x not in SIMULATIONS])
def test_example_runs(module, text, request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run_example(module, text, request)


@pytest.mark.usefixtures("optimized_code")
@pytest.mark.filterwarnings("ignore:.*the order remembers")  # advice that depends on the draw
@pytest.mark.parametrize(("module", "text"), SIMULATIONS)
def test_simulation_runs(module, text, request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run_example(module, text, request)


def run_example(module, text, request):
    names = Names(vars(importlib.import_module(f"gossamer.{module}")))
    test = doctest.DocTestParser().get_doctest(text, {}, module, None, None)
    assert "+SKIP" not in text
    for model in re.findall(r'"(distilbert/[\w.-]+)"', text):
        with request.getfixturevalue("needs_hub")():
            hub.download(model, "model.safetensors")
    test.globs = names
    names.look_up = functools.partial(look_up, module=module, request=request)
    for file, make in FILES.items():
        if f'"{file}"' in text:
            make(Path(file), request)
    report = []
    runner = doctest.DocTestRunner(Checker(), verbose=False, optionflags=doctest.ELLIPSIS)
    assert not runner.run(test, out=report.append).failed, "".join(report)


class Names(dict):
    """Globals that look up what they lack."""

    def __missing__(self, name):
        self[name] = self.look_up(name)
        return self[name]


# What a reader brings.

MODEL = nn.Sequential([nn.Dense(32)])
INPUTS = np.random.default_rng(0).normal(size=(32, 32)).astype(np.float32)
PARAMS = {"params": {"layers_0": {"kernel": INPUTS, "bias": INPUTS[0]}}}
POLICY = quantization.Policy(((".*/kernel", quantization.max_abs(4)),))
SGD = optax.sgd(0.1)


def loss(params, batch=INPUTS, key=None):
    return jnp.mean(MODEL.apply(params, batch) ** 2), {}


def apply_to_codes(variables, x):
    kernel = variables["params"]["layers_0"]["kernel"]
    return imported("core.quantization.tensor.matmul")(x, kernel, name="layers_0/kernel")


def gradient(_):
    return lambda params, batch, key: jax.tree.map(jnp.sin, params)  # which other processes load


@functools.cache
def small(_=None):
    return quantization.quantize_pretrained(MODEL.apply, PARAMS, [INPUTS] * 4, show_progress=False)


def imported(name):
    module, _, attribute = name.rpartition(".")
    return getattr(importlib.import_module(f"gossamer.{module}"), attribute)


def given(**values):
    return {name: lambda _, value=value: value for name, value in values.items()}


def spin_model(_):
    return imported("physics.spins.SpinModel")(imported("physics.spins.Lattice")(size=(24, 24)))


def spin_state(_):
    return imported("physics.spins.heat_bath")(spin_model(_)).init(jax.random.key(0), 1.0)


def mlperf_transducer(_):
    with np.load(Path(__file__).parent / "speech/hub/mlperf.npz") as file:
        tensors = {x[6:]: file[x].astype(np.float32) for x in file if x.startswith("state/")}
    return imported("speech.hub.mlperf.load")(tensors)


def torch_model(_):
    """What `from_torch` asks of a model of PyTorch."""
    state = state_of(PARAMS)
    tensors = {name: types.SimpleNamespace(numpy=x.copy) for name, x in state.items()}
    return types.SimpleNamespace(state_dict=lambda: tensors)


def streaming(request):
    return request.getfixturevalue("make_recognizer")(None, "running", bidirectional=False)


BROUGHT = {
    **given(params=PARAMS, variables=PARAMS, model=MODEL, apply=MODEL.apply, loss=loss),
    **given(inputs=INPUTS, x=INPUTS, batch=INPUTS, batches=[INPUTS] * 4, data=[INPUTS] * 1000),
    **given(optimizer=SGD, inner=SGD, schedule=optax.constant_schedule(0.1), policy=POLICY),
    **given(kernel=INPUTS, config={"steps": 1}, waveform=np.sin(np.arange(8000) / 3)),
    **given(start={"w": np.ones((4, 3), np.float32)}, microphone=np.zeros((2, 800), np.float32)),
    "key": lambda _: jax.random.key(0),
    "gradient": gradient,
    "small": small,
    "network": lambda _: quantization.quantize(MODEL.apply, POLICY),
    "clips": lambda _: quantization.fake_quantize(POLICY).init(PARAMS),
    "state": lambda _: init_state(PARAMS, SGD, jax.random.key(0)),
    "step": lambda _: jax.jit(train_step(loss, SGD)),
    "trace": lambda _: imported("core.asynchrony.simulate")(
        imported("core.asynchrony.schemes.Pairwise")(imported("core.gossip.topology.ring")(4)),
        imported("core.asynchrony.stragglers.equal")(4),
        horizon=3.0,
    ),
    "corpus": lambda request: request.getfixturevalue("phrases")["corpus"],
    "transducer": mlperf_transducer,
    "recognizer": streaming,
}
SPINS = {"model": spin_model, "state": spin_state}
SPEECH = {"corpus": lambda _: imported("speech.corpora.corpus.telephone_prompts")()}
BY_MODULE = {
    "core.attribution.influence": given(
        loss=lambda w, x: (w @ x) ** 2,
        params=INPUTS[0, :2],
        train=INPUTS[:, :2],
        queries=INPUTS[:2, :2],
    ),
    "core.quantization.audit": given(
        params=PARAMS["params"], model=types.SimpleNamespace(apply=apply_to_codes)
    ),
    "core.quantization.bit_allocation": given(loss=lambda params: loss(params)[0]),
    "core.quantization.pretrained.network": given(
        step=lambda params, x, cache: (MODEL.apply(params, x), cache), token=INPUTS[:1], cache=()
    ),
    "physics.spins.observables.configurations": SPINS,
    "physics.spins.samplers.sharding": SPINS,
    "physics.spins.study.textures": SPINS,
    "speech.training.loader": SPEECH,
    "speech.training.transducer_loss": given(
        **dict.fromkeys(("encoded", "predicted"), INPUTS[None, :2, :4]),
        weights=INPUTS[:4, :3],
        encoded_paddings=np.zeros((1, 2)),
        labels=np.ones((1, 1), np.int32),
        label_paddings=np.zeros((1, 1)),
    ),
    "vision.models.torch_weights": {
        "torchvision_model": torch_model,
        **given(network=MODEL, images=INPUTS),
    },
}


def from_discs(source):
    def link(path, request):
        path.symlink_to(request.getfixturevalue("ldc") / (source or path))

    return link


def couplings(path, _):
    path.parent.mkdir(exist_ok=True)
    path.write_text(tb2j())


def classifier_run(path, request):
    shutil.copytree(request.getfixturevalue("phrases")["config"].run, path)


FILES = {
    "reviews.csv": lambda path, _: path.write_text("text,label\nFine.,positive\n"),
    "greeting.flac": lambda path, _: shutil.copy(PROMPTS / "agent-pass.flac", path),
    "model.onnx": lambda path, _: onnx_models.write_perceptron(path),
    "model.safetensors": lambda path, _: small().save(path),
    "exported": lambda path, request: imported("speech.deployment.export.export")(
        streaming(request), path
    ),
    "runs/reviews": classifier_run,
    "exchange.out": couplings,
    "TB2J_results/exchange.out": couplings,
    "sw02001.sph": from_discs("LDC97S62/swb1_d1/data/sw02001.sph"),
    **dict.fromkeys(("LDC97S62", "LDC2004T19", "swb_ms98_transcriptions"), from_discs("")),
}
