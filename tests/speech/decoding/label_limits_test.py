"""The searches lose no text to their limits, and run without the host."""

import functools
import os
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer import speech

LETTERS, TEXT = "_ elnosuvx", "eleven one"
FRAMES = np.tile(np.arange(8.0, dtype=np.float32)[None, :, None], (2, 1, 1))
SEARCHES = [speech.greedy_decode, speech.beam_search]
pytestmark = pytest.mark.parametrize("search", SEARCHES, ids=lambda search: search.__name__)


def decode(search, encoded, confidence=12.0, **options):
    """A model that says the six letters of "eleven" in frame 1."""
    due = jnp.array([1] * 6 + [3] + [5] * 3 + [-1])
    following = jnp.array([*map(LETTERS.index, TEXT), 0])

    def joiner(frame, count):
        count = jnp.minimum(count[..., 0].astype(int), len(TEXT))
        symbol = jnp.where(due[count] == frame[..., 0], following[count], 0)
        return confidence * jax.nn.one_hot(symbol, len(LETTERS))

    networks = {"predictor_step": lambda _, count: (count, count + 1), "joiner": joiner}
    start, paddings = jnp.zeros_like(encoded[:, 0]), jnp.zeros_like(encoded[..., 0])
    found = search(encoded, paddings, **networks, initial_state=start, **options)
    return found.labels.reshape(len(encoded), -1)[:, :20]


def read(labels):
    return "".join(LETTERS[label] for label in np.asarray(labels).ravel()[:20] if label)


@pytest.mark.release
@pytest.mark.parametrize("confidence", [12.0, 4.0])
def test_a_frame_may_have_a_whole_word(search, confidence):
    assert read(jax.jit(functools.partial(decode, search, confidence=confidence))(FRAMES)) == TEXT


@pytest.mark.release
def test_a_given_limit_for_each_frame_holds(search):
    limited = functools.partial(decode, search, max_symbols_per_frame=4)
    assert read(jax.jit(limited)(FRAMES)) != TEXT


@pytest.mark.release
@pytest.mark.parametrize(
    ("durations", "num_frames", "num_repeated"),
    # Of 4 x 8 labels, 2 are reserved for each of the 6 later frames.
    [(None, 8, 20), ((0, 1), 8, 20), (None, 1000, 256)],
)
def test_the_text_after_an_endless_repetition_is_kept(search, durations, num_frames, num_repeated):
    def joiner(frame, last):
        """Repeats the label 1 in frame 1; frame 3 has the labels 2 and 3."""
        in_frame_3 = jnp.select([last == 1, last == 2], [2, 3], 0)
        symbol = jnp.select([frame == 1, frame == 3], [jnp.ones_like(last), in_frame_3], 0)
        logits = 30 * jax.nn.one_hot(symbol[:, 0], 4)
        stays = jnp.tile(jnp.array([[30.0, 0.0]]), (len(logits), 1))
        return logits if durations is None else jnp.concatenate([logits, stays], axis=1)

    networks = {"predictor_step": lambda tokens, _: (tokens[:, None], ()), "joiner": joiner}
    options = {"beam": 1} if search is speech.beam_search else {}
    run = functools.partial(search, **networks, initial_state=(), durations=durations, **options)
    frames = np.arange(num_frames, dtype=np.float32)[None, :, None]
    found = jax.device_get(jax.jit(run)(frames, np.zeros((1, num_frames))))
    assert found.labels[found.label_paddings == 0].tolist() == [1] * num_repeated + [2, 3]


@pytest.mark.release
def test_search_can_be_exported(search):
    exported = jax.export.export(jax.jit(functools.partial(decode, search)))(FRAMES)
    expected = decode(search, FRAMES)
    np.testing.assert_array_equal(
        jax.export.deserialize(exported.serialize()).call(FRAMES), expected
    )


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("platforms", ["cpu", "cuda", "tpu", "cpu,cuda"])
def test_search_is_lowered_without_a_callback(search, platforms):
    traced = jax.jit(functools.partial(decode, search)).trace(FRAMES)
    assert "callback" not in traced.lower(lowering_platforms=(*platforms.split(","),)).as_text()


@pytest.mark.release
def test_executable_is_cached_and_can_be_serialized(search, tmp_path):
    program = f"""
import jax, numpy as np
from gossamer.speech import {search.__name__} as search
networks = dict(predictor_step=lambda x, _: (x[:, None], ()), joiner=lambda a, b: a + b)
def transcribe(x):
    return search(x, 0 * x[..., 0], **networks, initial_state=())
compiled = jax.jit(transcribe).lower(np.ones((1, 2, 3))).compile()
from jax.experimental import serialize_executable
serialize_executable.serialize(compiled)
"""
    variables = os.environ | {"JAX_COMPILATION_CACHE_DIR": str(tmp_path)}
    subprocess.run([sys.executable, "-c", program], check=True, env=variables, timeout=300)
    assert list(tmp_path.glob("*transcribe*"))
