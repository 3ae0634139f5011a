"""What the documents say holds: examples run and counts are true; `docs_test` follows the links."""

import ast
import contextlib
import csv
import itertools
import os
import re
import subprocess
import sys
import textwrap
from pathlib import Path

import jax
import pytest

from gossamer.core.models import hub

pytestmark = pytest.mark.checkout

ROOT = Path(__file__).parents[1]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
EXAMPLES = {
    page.relative_to(ROOT).as_posix(): "\n".join(blocks)
    for page in PAGES
    if (blocks := re.findall(r"^```python\n(.*?)^```", page.read_text("utf-8"), re.M | re.S))
    and page.name not in ("tour.md", "README.md")  # other tests compare what these print
}


def indented_python(text):
    """The indented blocks of a page that parse as Python and import or call something.

    Commands and most equations do not parse. An equation that does has no dotted name.
    """
    unfenced = re.sub(r"^```.*?^```", "", text, flags=re.M | re.S)
    for block in re.findall(r"(?<=\n\n)(?: {4}.*\n+)+", unfenced):
        try:
            nodes = list(ast.walk(ast.parse(textwrap.dedent(block))))
        except SyntaxError:
            continue
        calls = [node.func for node in nodes if isinstance(node, ast.Call)]
        imports = any(isinstance(node, ast.Import | ast.ImportFrom) for node in nodes)
        if imports or any(isinstance(callee, ast.Attribute) for callee in calls):
            yield block


def test_indented_python_is_told_from_commands_and_equations():
    page = "Run\n\n    gossamer bench lstm\n\nor\n\n    y = f(x)\n\nor\n\n    optax.sgd(0.1)\n"
    assert list(indented_python(page)) == ["    optax.sgd(0.1)\n"]


@pytest.mark.sampled(9)
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix())
def test_python_is_fenced(page):
    """No test would run a block that is only indented."""
    assert list(indented_python(page.read_text("utf-8"))) == []


def test_there_are_examples():
    assert {"docs/whisper.md", "docs/gossip.md"} <= set(EXAMPLES)


# These pages train, simulate or quantize a whole model, for ten seconds to two minutes each.
LONG_RUNNING = "explanation.md", "whisper.md", "speech.md", "excitons.md", "crystals.md"
LONG_RUNNING += "hybrid.md", "rnnt.md", "spins.md", "pretrained.md"


def with_tier(page):
    tier = pytest.mark.release if Path(page).name in LONG_RUNNING else pytest.mark.slow
    return pytest.param(page, marks=tier)


@pytest.mark.parametrize("page", [*map(with_tier, EXAMPLES)])
def test_examples_run(page, monkeypatch, tmp_path, needs_hub, request):
    for name in re.findall(r'"((?:openai|distilbert)/[\w.-]+)"', EXAMPLES[page]):
        with needs_hub():
            hub.download(name, "model.safetensors")
    monkeypatch.chdir(tmp_path)  # an empty folder: users have no checkout
    has_peers = "gossamer.join(" in EXAMPLES[page]
    with request.getfixturevalue("ray_head")() if has_peers else contextlib.nullcontext():
        exec(compile(EXAMPLES[page], page, "exec"), {"__name__": "example"})


@pytest.mark.parametrize("split", ["train", "dev", "test"])
def test_counts_of_the_prompts(split):
    with (ROOT / "speech/prompts/transcripts.tsv").open(encoding="utf-8", newline="") as file:
        rows = [row for row in csv.DictReader(file, delimiter="\t") if row["split"] == split]
    recordings = len({row["name"] for row in rows})
    minutes = sum(float(row["end"]) - float(row["start"]) for row in rows) / 60
    words = sum(len(row["text"].split()) for row in rows)
    line = f"| {split} | {recordings} | {len(rows)} | {minutes:.1f} | {words:,} |"
    assert line in (ROOT / "docs/data.md").read_text(encoding="utf-8").splitlines()


PLAIN_PROGRAM = """
import flax.linen as nn
import jax
import optax
from flax.training.train_state import TrainState

import gossamer


class Net(nn.Module):
    @nn.compact
    def __call__(self, x):
        return nn.Dense(64)(nn.relu(nn.Dense(128)(x)))


def train_step(state, batch):
    def loss(params):
        return ((state.apply_fn({"params": params}, batch) - batch) ** 2).mean()

    value, gradients = jax.value_and_grad(loss)(state.params)
    return state.apply_gradients(grads=gradients), value


mesh = jax.make_mesh((2, 4), ("data", "fsdp"))
model = Net()
tx = optax.adamw(1e-2)
step = jax.jit(train_step)
with jax.set_mesh(mesh):
    batch = jax.random.normal(jax.random.key(0), (32, 64))
    params = jax.jit(model.init)(jax.random.key(1), batch)["params"]
    state = TrainState.create(apply_fn=model.apply, params=params, tx=tx)
    batch = jax.device_put(batch, jax.P(mesh.axis_names))
    losses = []
    for _ in range(100):
        state, loss = step(state, batch)
        losses.append(float(loss))
"""


DILOCO = "gossamer.diloco(optax.linear_schedule(1e-2, 0, 1000), weight_decay=0.1, sync_every=50)"
SPARSE = "gossamer.sparse_adamw(1e-2, rate=100)"
GOSSIP = "gossamer.dpsgd(optax.adamw(1e-2), gossamer.topology.ring(2))"


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize(
    ("quantizes", "optimizer"),
    [(True, None), (False, DILOCO), (False, GOSSIP), (True, SPARSE)],
    ids=["four bits", "diloco", "gossip", "four bits and sparse"],
)
def test_the_changed_lines_of_the_front_page_fit_a_plain_program(quantizes, optimizer):
    text = (ROOT / "README.md").read_text(encoding="utf-8")
    lines = re.findall(r"^\+(model = .*)", text, re.M) if quantizes else []
    program = PLAIN_PROGRAM
    if optimizer:
        program = program.replace("jax.make_mesh", "gossamer.make_mesh")
        lines += re.findall(r"^\+((?:tx|step) = .*)", text.replace(DILOCO, optimizer), re.M)
    for name, assignments in itertools.groupby(lines, lambda line: line.split()[0]):
        program = re.sub(rf"^{name} = .*", "\n".join(assignments), program, flags=re.M)
    assert ("gossamer.quantize(" in program) == quantizes
    assert optimizer is None or (optimizer in program and "gossamer.per_node(" in program)
    names = {"__name__": __name__}
    exec(compile(program, "README.md", "exec"), names)
    assert names["losses"][-1] < names["losses"][0] / 2


README = (ROOT / "README.md").read_text(encoding="utf-8")
SAVED_PROGRAM = re.compile(
    r"Save \w+ as `(\S+)`, and run `(.+?)`:\n\n```python\n(.*?)^```", re.M | re.S
)
SAVED_PROGRAMS = SAVED_PROGRAM.findall(README)
COMMANDS = [
    line.partition("#")[0].strip()
    for line in re.findall(
        r"^    (\S.*)", re.sub(r"^```.*?^```", "", README, flags=re.M | re.S), re.M
    )
]
NUMBER_OF_LINES = """
import pathlib, sys
modules = [module for name, module in sys.modules.items() if name.split(".")[0] == "gossamer"]
print(sum(pathlib.Path(module.__file__).read_bytes().count(b"\\n") for module in modules))
"""
MOST_IMPORTED_LINES = 27_000  # a little more than today, so that only a new dependency exceeds it
NUMBER_OF_BYTES = """
traffic = gossamer.measure_traffic(step, replicas, x[batch], y[batch], mesh=mesh, axis_name="site")
sent, dense = round(traffic.num_bytes), round(traffic.dense_bytes)
print(f"{sent:,} bytes per step, where dense training sends {dense:,}")
"""


def run_as_typed(command, folder, timeout=1500):
    """Runs a command in a shell, with this environment activated, and returns its output."""
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    options = {"cwd": folder, "env": os.environ | {"PATH": path}, "text": True}
    return subprocess.check_output(command, shell=True, timeout=timeout, **options)


def test_the_front_page_says_how_to_run_each_program_and_activates_the_environment():
    assert len(SAVED_PROGRAMS) == README.count("```python") == 1
    assert COMMANDS[:3] == ["make demo", "make test", "source .venv/bin/activate"]


@pytest.mark.slow
def test_the_first_program_prints_what_the_front_page_says_and_imports_little(
    tmp_path, monkeypatch
):
    monkeypatch.delenv("JAX_DISABLE_MOST_OPTIMIZATIONS")  # 500 steps are worth compiling well
    name, command, program = SAVED_PROGRAMS[0]
    (tmp_path / name).write_text(program + NUMBER_OF_LINES + NUMBER_OF_BYTES, encoding="utf-8")
    accuracy, imported_lines, traffic = run_as_typed(command, tmp_path).splitlines()
    (promised,) = re.findall(r"```text\ntest accuracy: (\d+)%", README)
    # The choice of sparse coordinates amplifies the rounding differences between processors.
    assert abs(int(re.fullmatch(r"test accuracy: (\d+)%", accuracy)[1]) - int(promised)) <= 2
    assert traffic in README
    assert int(imported_lines) <= MOST_IMPORTED_LINES


@pytest.mark.release
def test_the_testing_guides_test_passes_in_a_file_of_its_own(tmp_path):
    name, command, program = SAVED_PROGRAM.findall((ROOT / "docs/testing.md").read_text("utf-8"))[0]
    (tmp_path / name).write_text(program, encoding="utf-8")
    assert "1 passed" in run_as_typed(command, tmp_path)


# CI runs `make test` itself, and the installations need a package index.
NOT_RUN = "make test", "source ", "pip install"
# The speech example trains for up to half an hour, too long for a share of CI. A small form of it,
# in speech_system_test.py, stays in the shares.
RUN_COMMANDS = [
    pytest.param(x, marks=[pytest.mark.on_demand] if "speech_system" in x else [])
    for x in COMMANDS
    if not x.startswith(NOT_RUN)
]


@pytest.mark.release
@pytest.mark.parametrize("command", RUN_COMMANDS)
def test_a_command_of_the_front_page_runs(command, tmp_path, monkeypatch):
    monkeypatch.delenv("JAX_DISABLE_MOST_OPTIMIZATIONS")
    if command == "make demo":
        assert "DiLoCo" in run_as_typed(f"{command} RUN={tmp_path}", ROOT)
    else:
        (tmp_path / "examples").symlink_to(ROOT / "examples")
        assert run_as_typed(command, tmp_path, timeout=2 * 3600)


@pytest.mark.slow
def test_the_gossip_guide_resumes_all_replicas_under_pmap(tmp_path, monkeypatch):
    def train(folder, num_steps):
        monkeypatch.chdir(folder)
        names = {}
        program = EXAMPLES["docs/gossip.md"].replace("(56, 64, 128)", "(0, 64, 128)")
        exec(program.replace("first_step, 100", f"first_step, {num_steps}"), names)
        return names["first_step"], jax.tree.leaves(names["replicas"])

    (tmp_path / "whole").mkdir()
    train(tmp_path, 5)
    (first_step, resumed), (_, whole) = train(tmp_path, 10), train(tmp_path / "whole", 10)
    assert first_step == 5
    assert (whole[0][0] != whole[0][1]).any()
    assert all((x == y).all() for x, y in zip(resumed, whole, strict=True))


@pytest.mark.slow
def test_the_jitted_program_of_gossip_leaves_weights_to_go_on_from():
    text, names = (ROOT / "docs/gossip.md").read_text(encoding="utf-8"), {}
    with_pmap, _, with_jit = re.findall(r"^```python\n(.*?)^```", text, re.M | re.S)
    exec(with_pmap + with_jit, names)
    assert names["params"].diagonal().min() > 0.1
    continued = names["gossamer"].mean_model(names["params"], names["state"])
    assert (continued == names["trained"]).all()
