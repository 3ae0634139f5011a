"""Strict numerics for every test, eight CPU devices, and the fixtures that several packages share.

Compiling takes most of the time of these tests.  So machine code is left as it comes, which takes
half the time, where a test does not ask for `optimized_code`; and compiled programs are kept in a
cache folder, for later runs and for the processes that tests start.  Traced programs are many small
objects, which Python need not search for garbage as often as it does.
"""

import contextlib
import fcntl
import gc
import importlib
import logging
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import hypothesis
import jax
import pytest
import threadpoolctl
from jax.experimental.compilation_cache import compilation_cache

from gossamer import testing
from gossamer.core.guards import diagnostics, outside
from gossamer.testing.fixtures import session_mesh as session_mesh
from gossamer.testing.fixtures import simulated_mesh as simulated_mesh
from gossamer.testing.fixtures import speech_batch as speech_batch
from gossamer.testing.fixtures import tiny_transducer as tiny_transducer

from . import memory, program_cache, time_limits
from .language.fixtures import phrases as phrases
from .language.fixtures import translation_run as translation_run
from .mock_hub import MockHub
from .physics.fixtures import exciton_study as exciton_study
from .physics.fixtures import spin_parts as spin_parts
from .speech.fixtures import fake_espeak as fake_espeak
from .speech.fixtures import ldc as ldc
from .speech.fixtures import make_recognizer as make_recognizer
from .tiers import rotation, sampling

# No test may download Parakeet, or get the developer's choice; tests of the default unset this.
os.environ["GOSSAMER_MODEL"] = "english"
os.environ["XDG_CONFIG_HOME"] = str(Path(__file__).parent / "no-settings")
os.environ.setdefault("JAX_COMPILATION_CACHE_DIR", str(program_cache.find_folder()))
os.environ.setdefault("JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS", "0")
os.environ["JAX_DISABLE_MOST_OPTIMIZATIONS"] = "1"
# httpcore2 2.19 overflows on a timeout of over 24 days, which a mirror's settings may ask for.
MOST_HUB_SECONDS = 24 * 3600
if int(os.environ.get("HF_HUB_ETAG_TIMEOUT") or 0) > MOST_HUB_SECONDS:
    os.environ["HF_HUB_ETAG_TIMEOUT"] = str(MOST_HUB_SECONDS)
os.environ.update(outside.SWITCHES)  # tests import ONNX Runtime and others as oracles
os.environ["OPENBLAS_NUM_THREADS"] = "1"  # which SciPy reads when it is loaded
# Splitting a program for several threads costs a third more, and the other core is busy.
FLAGS = [os.environ.get("XLA_FLAGS", ""), "--xla_cpu_parallel_codegen_split_count=1"]
os.environ["XLA_FLAGS"] = " ".join(FLAGS)

DEVICE = os.environ.get("GOSSAMER_TEST_DEVICE", "")  # "cuda" or "tpu", see docs/devices.md
USES_CACHE = jax.config.values["jax_enable_compilation_cache"]
PROGRAMS = pytest.StashKey[memory.Programs]()

gc.freeze()
gc.set_threshold(200_000, 50, 1000)

# A deadline per example would time the machine, compilation included, and so would this check.
UNTIMED = {"deadline": None, "suppress_health_check": [hypothesis.HealthCheck.too_slow]}
hypothesis.settings.register_profile("gossamer", derandomize=True, **UNTIMED)
hypothesis.settings.register_profile("random", derandomize=False, **UNTIMED)
hypothesis.settings.load_profile("gossamer")

testing.simulate_devices(8)
jax.config.update("jax_numpy_rank_promotion", "raise")
# The CPU comes first, so that `jax.devices()` are the eight simulated ones beside any accelerator.
jax.config.update("jax_platforms", "cpu" if DEVICE in ("", "cpu") else f"cpu,{DEVICE}")
jax.config.update("jax_compilation_cache_dir", os.environ["JAX_COMPILATION_CACHE_DIR"])
jax.config.update("jax_persistent_cache_min_compile_time_secs", 0.0)
jax.config.update("jax_disable_most_optimizations", True)


@pytest.fixture(scope="session", autouse=True)
def interruptible() -> Iterator[None]:
    """SIGINT interrupts tests and their processes, although a shell's background jobs ignore it."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.fixture(autouse=True)
def set_jax_cache() -> Iterator[Callable[[bool], None]]:
    """Turns JAX's cache on or off for one test. What `jax_cache.turn_off` does is undone too."""

    def set_enabled(is_enabled: bool) -> None:
        if jax.config.values["jax_enable_compilation_cache"] != is_enabled:
            jax.config.update("jax_enable_compilation_cache", is_enabled)
            compilation_cache.reset_cache()

    yield set_enabled
    set_enabled(USES_CACHE)


@pytest.fixture(autouse=True)
def skipped_diagnostics() -> Iterator[list[str]]:
    """Fails a test in which a diagnostic could not read the internals of JAX or optax."""
    messages: list[str] = []

    def note(record: logging.LogRecord) -> bool:
        messages.append(record.getMessage())
        return True

    diagnostics.LOGGER.setLevel(logging.INFO)
    diagnostics.LOGGER.addFilter(note)
    yield messages
    diagnostics.LOGGER.removeFilter(note)
    assert not messages


@pytest.fixture
def key() -> jax.Array:
    """The fixed random key of a test."""
    return jax.random.key(0)


@pytest.fixture
def free_address() -> Callable[[], str]:
    """Gives an address of this machine at which nobody listens."""

    def find() -> str:
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            return f"127.0.0.1:{probe.getsockname()[1]}"

    return find


@pytest.fixture
def ray_head(request, tmp_path, monkeypatch, free_address) -> Callable[..., Any]:
    """``ray_head(*options)`` is the context of ``gossamer head``, for a user who is new to Ray."""
    assert request.node.get_closest_marker("slow"), "the first tier runs without Ray"
    address = free_address()
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("RAY_ADDRESS", address)
    for name in "RAY_AUTH_MODE", "RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH":
        monkeypatch.delenv(name, raising=False)

    @contextlib.contextmanager
    def head(*options):
        command = [sys.executable, "-c", "from gossamer.cli.main import main; main()", "head"]
        command += ["--port", address.rpartition(":")[2], *options]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            try:
                assert any(f"export RAY_ADDRESS={address}" in x for x in process.stdout or ())
                yield process
            finally:
                process.terminate()
                process.communicate()

    return head


@pytest.fixture(scope="session")
def needs_hub() -> Callable[[], contextlib.AbstractContextManager[None]]:
    """Gives a context for loading a model: its failure skips the test only if the hub is silent."""
    import huggingface_hub

    def hub_answers() -> bool:
        try:
            huggingface_hub.get_session().head(huggingface_hub.constants.ENDPOINT, timeout=30)
        except Exception:  # versions of the library have different HTTP clients
            return False
        return True  # with any status: a mirror need not have a front page

    @contextlib.contextmanager
    def loading() -> Iterator[None]:
        try:
            yield
        except ValueError as error:
            if hub_answers():
                raise
            pytest.skip(f"the hub does not answer: {error}")

    return loading


@pytest.fixture
def mock_hub(tmp_path, monkeypatch):
    """A `MockHub` that the client takes for the hub, with an empty cache of downloads."""
    from huggingface_hub import constants

    with MockHub() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        address = f"http://127.0.0.1:{server.server_port}"
        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, address)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "ENDPOINT", address)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "downloads"))
        yield server
        server.shutdown()


@pytest.fixture
def float64():
    """Double precision while the test runs."""
    with jax.enable_x64(True):
        yield


@pytest.fixture
def optimized_code():
    """Machine code as users have it: for tests of last bits, and of how much memory is used."""


def pytest_addoption(pluginmanager):
    pluginmanager.register(time_limits)
    pluginmanager.register(rotation)


def pytest_configure():
    if not DEVICE:
        return
    try:
        # The last one, so that "cpu" stands in for a device that is not the first of any mesh.
        device = jax.local_devices(backend=DEVICE)[-1]
    except RuntimeError as error:
        raise pytest.UsageError(f"GOSSAMER_TEST_DEVICE names no device here: {error}") from None
    jax.config.update("jax_default_device", device)
    jax.config.update("jax_default_matmul_precision", "highest")  # as the tolerances assume


def pytest_report_header():
    return f"device: {jax.config.values['jax_default_device']}" if DEVICE else []


def pytest_sessionstart():
    if "PYTEST_XDIST_WORKER" not in os.environ:  # before the workers start, which write there
        program_cache.prune(program_cache.find_folder())


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Test processes take turns at a file, so that one compiles it and its imports for all."""
    if not isinstance(collector, pytest.Module | pytest.Dir):
        return (yield)
    descriptor = os.open(collector.path, os.O_RDONLY)
    try:
        with contextlib.suppress(OSError):  # of a file system without such locks
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        return (yield)
    finally:
        os.close(descriptor)


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items):
    sampling.mark_tiers(items)
    # Tests of optimized code come together, since each change of it forgets all programs.
    items.sort(key=lambda item: "optimized_code" not in item.fixturenames)


def pytest_collection_finish(session):
    gc.freeze()  # the modules and the cases stay to the end, and need not be searched for garbage
    session.stash[PROGRAMS] = memory.Programs()


def pytest_runtest_setup(item):
    is_plain, programs = "optimized_code" not in item.fixturenames, item.session.stash[PROGRAMS]
    if programs.are_too_many() or jax.config.read("jax_disable_most_optimizations") != is_plain:
        programs.forget()
        jax.config.update("jax_disable_most_optimizations", is_plain)


@pytest.fixture
def odd_folder(tmp_path) -> Path:
    """A folder named with signs of patterns and templates; on Linux not in UTF-8."""
    name = b"thesis [2026] *100%s {a}" + b"\xe9" * (sys.platform == "linux")
    folder = tmp_path / os.fsdecode(name)
    folder.mkdir()
    return folder


@pytest.fixture
def nnx() -> Any:
    """``flax.nnx``, which is slow to import."""
    return importlib.import_module("flax.nnx")


@pytest.fixture
def count_blas_threads():
    """Gives BLAS two threads, as a user may; the function returns each library's number now."""
    import scipy.linalg  # noqa: F401 (loads its own BLAS)

    libraries = threadpoolctl.ThreadpoolController().select(user_api="blas")
    if not libraries.info():
        pytest.skip("the threads of this BLAS cannot be set")
    with libraries.limit(limits=2):
        yield lambda: {library["num_threads"] for library in libraries.info()}
