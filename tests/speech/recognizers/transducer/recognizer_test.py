import dataclasses
import json
import math
from functools import partial

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from gossamer.core.jax_tools.trees import named_leaves
from gossamer.core.quantization.in_layers.sites import deploy_variables
from gossamer.core.quantization.modules.linen_layers import placeholder_clips
from gossamer.speech.config.run import DataConfig, SpeechConfig
from gossamer.speech.config.transducer import TransducerConfig
from gossamer.speech.networks.policies import LSTM_POLICIES
from gossamer.speech.networks.transducer import Transducer
from gossamer.speech.recognizers.transducer import module_transducer, recognizer
from gossamer.speech.recognizers.transducer.recognizer import Recognizer
from gossamer.speech.runtime import packed_transducer
from gossamer.speech.runtime.transcriber.transcriber import Search
from gossamer.speech.text import Vocabulary

from ... import batched_search

CONFIG = SpeechConfig(
    data=DataConfig(buckets=((1.0, 2), (2.5, 1))),
    model=TransducerConfig(
        encoder_layers=1,
        encoder_size=8,
        reduce_after=(0,),
        embedding_size=4,
        predictor_size=8,
        joiner_size=8,
    ),
    seed=7,
)


@pytest.fixture(scope="module")
def model():
    vocabulary = Vocabulary.of(["ab c"])
    network = Transducer(CONFIG.model, vocabulary_size=len(vocabulary))
    inputs = jnp.zeros((1, 8, 240)), jnp.zeros((1, 8)), jnp.zeros((1, 2), jnp.int32)
    params = network.lazy_init(jax.random.key(0), *inputs)
    params = jax.tree.map(lambda leaf: leaf.astype(jnp.float16).astype(jnp.float32), params)
    # Untrained logits are nearly equal; larger ones make the random model emit some labels.
    params["params"]["output"]["kernel"] *= 8.0
    return Recognizer(CONFIG, vocabulary, params)


@pytest.fixture(scope="module")
def waveforms():
    generator = np.random.default_rng(0)
    return [
        generator.normal(scale=0.1, size=samples).astype(np.float32)
        for samples in (7000, 9000, 700, 30000)
    ]


def transcribe(model, waveform, beam=1, nbest=1, **options):
    search = Search(beam, nbest, prune=math.inf)
    return module_transducer.of_recognizer(model).transcriber.transcribe(
        waveform, search, **options
    )


@pytest.mark.release
@pytest.mark.parametrize(("beam", "nbest"), [(1, 1), (4, 3)])
def test_the_search_on_the_host_equals_that_in_jax(model, waveforms, beam, nbest):
    options = {"beam": beam, "nbest": nbest, "max_seconds": 1.0}
    (expected,) = batched_search.transcribe_nbest(model, waveforms[3:], **options)
    found = transcribe(model, waveforms[3], **options)
    assert len(found) == nbest
    assert [x.text for x in found] == [x.text for x in expected]
    # The features of NumPy and of JAX differ by up to 1e-4.
    np.testing.assert_allclose([x.score for x in found], [x.score for x in expected], rtol=1e-3)
    times = [time for _, time in found[0].labels]
    assert times == sorted(times)
    assert 2.0 < max(times) < 30000 / 8000


@pytest.mark.release
@pytest.mark.parametrize("samples", [0, 1, 100])
def test_hardly_any_sound_gives_no_text(model, samples):
    for beam in (1, 2):
        assert transcribe(model, np.zeros(samples, np.float32), beam) == [("", [], 0.0)]


@pytest.mark.release
def test_packing_gives_the_model_back(model, waveforms, tmp_path):
    path = tmp_path / "model.safetensors"
    recognizer.save(path, model)
    read = recognizer.load(path)
    assert read.config == model.config
    assert read.vocabulary == model.vocabulary
    assert list(tmp_path.iterdir()) == [path]
    assert transcribe(read, waveforms[0])[0].text
    num_parameters = sum(leaf.size for leaf in jax.tree.leaves(model.params))
    assert path.stat().st_size < 2 * num_parameters + 5000


def test_refuses_what_is_not_a_packed_recognizer(model, tmp_path):
    path = tmp_path / "model.safetensors"
    path.write_bytes(b"not a model")
    with pytest.raises(ValueError, match=r"model.safetensors: not a packed recognizer"):
        recognizer.load(path)
    with pytest.raises(ValueError, match=r"absent.safetensors"):
        recognizer.load(tmp_path / "absent.safetensors")
    recognizer.save(path, model)
    tensors = load_file(path)
    save_file(tensors, path, metadata={"format": "gossamer-recognizer-0"})
    with pytest.raises(ValueError, match=r"gossamer-recognizer-0.*train transducer` with its"):
        recognizer.load(path)


def test_the_header_is_plain_json(model, tmp_path):
    path = tmp_path / "model.safetensors"
    recognizer.save(path, model)
    content = path.read_bytes()
    header = json.loads(content[8 : 8 + int.from_bytes(content[:8], "little")])
    assert json.loads(header["__metadata__"]["config"])["seed"] == 7


def test_unknown_pretrained_name_lists_the_known():
    with pytest.raises(ValueError, match="`name` must be one of"):
        recognizer.pretrained("absent")
    with pytest.raises(ValueError, match="one of english-transducer, prompts, got 'hybrid'"):
        recognizer.pretrained("hybrid")


def first_clip(size, path, leaf):
    return jnp.full(leaf.shape, -size if "low" in str(path) else size)


@pytest.fixture(scope="module")
def quantized(model):
    """The same recognizer with 4-bit codes and clips that its values fill."""
    policy = LSTM_POLICIES["int4_paper"]
    network = Transducer(CONFIG.model, vocabulary_size=len(model.vocabulary), policy=policy)
    inputs = np.zeros((1, 8, 240)), np.zeros((1, 8)), np.zeros((1, 2), np.int32)
    clips = jax.eval_shape(lambda: placeholder_clips(network, model.params["params"], *inputs))
    features = clips.pop("encoder_1")
    clips = jax.tree.map_with_path(partial(first_clip, 0.2), clips)
    clips["encoder_1"] = jax.tree.map_with_path(partial(first_clip, 1.0), features)
    params = dict(model.params["params"])
    for name in ("encoder_projection", "predictor_projection"):
        # Else the joint vector would have no codes but zero.
        params[name] = {"kernel": 16 * params[name]["kernel"], "bias": params[name]["bias"]}
    variables = {"params": params, "clips": clips | {"weights": {}}}
    config = dataclasses.replace(CONFIG, quantize="int4_paper")
    return Recognizer(config, model.vocabulary, deploy_variables(policy, variables))


@pytest.mark.release
def test_packing_gives_the_quantized_model_back(quantized, waveforms, tmp_path):
    path = tmp_path / "model.safetensors"
    recognizer.save(path, quantized)
    read = recognizer.load(path)
    assert read.config == quantized.config
    assert read.model == quantized.model
    # Biases here are numbers of half precision, so that nothing at all is lost.
    chex.assert_trees_all_equal(read.params, quantized.params)
    expected = transcribe(quantized, waveforms[0])
    assert expected[0].text
    assert transcribe(read, waveforms[0]) == expected


def test_reads_files_of_the_first_format(model, waveforms, tmp_path):
    path = tmp_path / "model.safetensors"
    tensors = {name: np.asarray(leaf, np.float16) for name, leaf in named_leaves(model.params)}
    config = {
        "data": {"sample_rate": 8000},
        "model": dataclasses.asdict(CONFIG.model),
        "seed": 7,
    }
    header = {
        "format": "gossamer-recognizer-1",
        "config": json.dumps(config),
        "vocabulary": json.dumps(model.vocabulary.characters),
    }
    save_file(tensors, path, metadata=header)
    read = recognizer.load(path)
    assert read.config.model == CONFIG.model
    assert read.config.quantize is None
    chex.assert_trees_all_equal(read.params, model.params)
    assert read.model == model.model
    assert transcribe(read, waveforms[0]) == transcribe(model, waveforms[0])


@pytest.mark.release
@pytest.mark.parametrize("in_jax", [False, True])
def test_a_beam_may_find_more_labels_than_frames(make_recognizer, waveforms, tmp_path, in_jax):
    def transcribe(blank_bias, beam):
        model = make_recognizer(blank_bias=blank_bias)
        if in_jax:
            return batched_search.transcribe(model, waveforms[:1], beam=beam)[0].labels
        recognizer.save(tmp_path / "model.safetensors", model)
        on_host = packed_transducer.read(tmp_path / "model.safetensors")
        return on_host.transcribe(waveforms[0], Search(beam))[0].labels

    # With a model that never emits a blank, greedy search reaches the total of 4 labels a frame.
    total = len(transcribe(blank_bias=-30.0, beam=1))
    assert total / 4 < len(transcribe(blank_bias=-30.0, beam=2)) <= total
    assert transcribe(blank_bias=30.0, beam=2) == []
