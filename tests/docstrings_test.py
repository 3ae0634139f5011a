"""The examples of docstrings run as a reader pastes them, and print what they say.

An example starts with the five names of `NAMES` alone, in a folder that holds the `FILES` that it
names.
"""

import ast
import doctest
import re
import shutil
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.models import hub
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.recognizers.deployment.export import export

from . import onnx_models
from .physics.spins.crystals.files_test import tb2j

ROOT = Path(gossamer.__file__).parent
PACKAGES = (
    "core",
    "speech",
    "vision",
    "language",
    "physics",
    "standalone",
    "papers",
    "testing",
    "cli",
)
NAMES = {"gossamer": gossamer, "jax": jax, "jnp": jnp, "np": np, "optax": optax}
# These examples take about ten seconds or more with empty caches, so they are in the third tier.
LONG_RUNNING = {
    "core.quantization.pretrained.distillation.distill",
    "language.classification.classifier.predict",
    "language.explanation.prediction.explain",
    "language.explanation.sketched_scores.score_spans",
    "language.networks.Classifier",
    "language.translation.transformer.Transformer",
    "physics.excitons.calibration.fit_photocurrent",
    "physics.excitons.solver.solve_exciton",
    "physics.excitons.spectra.absorption",
    "speech.decoding.word_decoder.WordDecoder",
    "speech.networks.language_model.LanguageModel",
    "speech.networks.transducer.Transducer",
    "speech.training.banded_loss.banded_transducer_loss",
    "speech.training.hybrid.aligning.align_frames",
}


def list_examples():
    """Reads the sources, so that nothing is imported before an example does it."""
    paths = [path for package in PACKAGES for path in sorted((ROOT / package).rglob("*.py"))]
    for path in [ROOT / "__init__.py", *paths]:
        if ">>>" not in (source := path.read_text(encoding="utf-8")):
            continue
        parts = path.relative_to(ROOT).with_suffix("").parts
        module = ".".join(part for part in parts if part != "__init__") or "gossamer"
        for node in ast.walk(ast.parse(source)):
            has_text = isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef)
            if has_text and ">>>" in (text := ast.get_docstring(node) or ""):
                name = f"{module}.{getattr(node, 'name', '')}".rstrip(".")
                marks = [pytest.mark.release] if name in LONG_RUNNING else []
                yield pytest.param(text, id=name, marks=marks)


def is_simulation(text):
    """Its long loops are worth the time that optimized machine code takes to compile."""
    return "_temperature(" in text


EXAMPLES = list(list_examples())
SIMULATIONS = [example for example in EXAMPLES if is_simulation(example.values[0])]


class Checker(doctest.OutputChecker):
    def check_output(self, want, got, optionflags):
        return not want or super().check_output(want, got, optionflags)


@pytest.mark.slow
@pytest.mark.parametrize("text", [x for x in EXAMPLES if x not in SIMULATIONS])
def test_example_runs(text, request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run_example(text, request)


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
@pytest.mark.filterwarnings("ignore:.*the order remembers")  # advice that depends on the draw
@pytest.mark.parametrize("text", SIMULATIONS)
def test_simulation_runs(text, request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run_example(text, request)


def test_the_long_running_examples_exist():
    """A renamed example would otherwise return to the second tier unnoticed."""
    assert {example.id for example in EXAMPLES} >= LONG_RUNNING


def run_example(text, request):
    assert "+SKIP" not in text
    for model in re.findall(r'"(distilbert/[\w.-]+)"', text):
        with request.getfixturevalue("needs_hub")():
            hub.download(model, "model.safetensors")
    for file, make in FILES.items():
        if f'"{file}"' in text:
            make(Path(file), request)
    names = {"__name__": "__main__", **NAMES}
    test = doctest.DocTestParser().get_doctest(text, names, "example", None, None)
    report = []
    runner = doctest.DocTestRunner(Checker(), verbose=False, optionflags=doctest.ELLIPSIS)
    assert not runner.run(test, out=report.append).failed, "".join(report)


# The files that a reader brings.


def exported_recognizer(path, request):
    export(request.getfixturevalue("make_recognizer")(None, "running", bidirectional=False), path)


def from_discs(source):
    def link(path, request):
        path.symlink_to(request.getfixturevalue("ldc") / (source or path))

    return link


def couplings(path, _):
    path.parent.mkdir()
    path.write_text(tb2j())


def classifier_run(path, request):
    shutil.copytree(request.getfixturevalue("phrases")["config"].run, path)


FILES = {
    "reviews.csv": lambda path, _: path.write_text("text,label\nFine.,positive\n"),
    "greeting.flac": lambda path, _: shutil.copy(PROMPTS / "agent-pass.flac", path),
    "model.onnx": lambda path, _: onnx_models.write_perceptron(path),
    "exported": exported_recognizer,
    "runs/reviews": classifier_run,
    "TB2J_results/exchange.out": couplings,
    "sw02001.sph": from_discs("LDC97S62/swb1_d1/data/sw02001.sph"),
    **dict.fromkeys(("LDC97S62", "LDC2004T19", "swb_ms98_transcriptions"), from_discs("")),
}
