"""A hybrid trained for a few steps on noises of two pitches, which it then tells apart."""

import dataclasses
import json
import shutil

import jax
import numpy as np
import pytest
import soundfile
from rich.console import Console

from gossamer.cli.main import main
from gossamer.core.jax_tools import trees
from gossamer.core.quantization.policy import fake_quantize
from gossamer.core.quantization.tensor import dequantize
from gossamer.core.runs import metrics
from gossamer.speech.config.hybrid import AcousticModelConfig, HybridRun
from gossamer.speech.config.run import (
    AugmentationConfig,
    CompressionConfig,
    DataConfig,
    LearnersConfig,
    OptimizerConfig,
)
from gossamer.speech.decoding import hybrid, word_search
from gossamer.speech.graphs import arpa, decoding_graph, ngram, pronunciations
from gossamer.speech.hub import whisper_constants
from gossamer.speech.jobs import hybrid as hybrid_run
from gossamer.speech.jobs import hybrid_source
from gossamer.speech.networks import acoustic, whisper
from gossamer.speech.recognizers.deployment import hybrid_export
from gossamer.speech.training import training_data
from gossamer.speech.training.hybrid import hybrid_targets

WHISPER = AcousticModelConfig(encoder="whisper-tiny", dropout=0.0)
PITCHES = {"a": 400, "b": 1800}


def speak(word, seconds=0.3):
    """A tone for each letter."""
    generator = np.random.default_rng(len(word))
    time = np.arange(int(8000 * seconds)) / 8000
    sound = [0.3 * np.sin(2 * np.pi * PITCHES[letter] * time) for letter in word]
    quiet = np.zeros(800)
    return np.concatenate([quiet, *sound, quiet]) + generator.normal(
        scale=1e-3, size=1600 + len(time) * len(word)
    )


@pytest.fixture(scope="module")
def config(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tones")
    lines = ["audio\ttext\tsplit"]
    texts = ["a", "b", "ab", "ba", "a", "b", "ab", "ba", "ab", "ba", "ab"]
    for number, text in enumerate(texts):
        split = "train" if number < 8 else ("dev", "dev", "test")[number - 8]
        gain = 0.99 if split == "test" else 1.0  # a copy of a training file would not be scored
        soundfile.write(folder / f"{number}.wav", gain * speak(text), 8000)
        lines.append(f"{number}.wav\t{text}\t{split}")
    (folder / "manifest.tsv").write_text("\n".join(lines) + "\n")
    return HybridRun(
        data=DataConfig(
            corpus=str(folder / "manifest.tsv"),
            buckets=((1.0, 4),),
            speed=(1.0, 1.0),
            join_probability=0.0,
            spliced=0.0,
        ),
        model=AcousticModelConfig(layers=1, size=8, bottleneck=8, dropout=0.0),
        augmentation=AugmentationConfig(num_time_masks=0, num_frequency_masks=0),
        optimizer=OptimizerConfig(steps=40, peak_learning_rate=3e-2),
        lexicon="graphemic",
        states=1,
        pdfs=5,
        rounds=3,
        realignments=1,
        log_every=25,
        checkpoint_every=25,
        run=folder / "run",
    )


@pytest.fixture(scope="module")
def trained(config):
    return hybrid_run.train(config)


@pytest.mark.release
def test_it_learns_where_the_tones_are(config, trained):
    facts = json.loads((config.run / "result.json").read_text())
    assert facts["frame_error"] < 0.35
    assert facts["left_out"] == 0
    assert trained.tying.num_pdfs >= 3
    spoken = pronunciations.load("graphemic", ["a", "b", "ab", "ba"])
    (found,) = hybrid.align(trained, [speak("ab").astype(np.float32)], ["ab"], spoken)
    phones, words = found
    letters = [phone for phone in phones if phone.word >= 0]
    assert [phone.label for phone in letters] == ["a", "b"]
    np.testing.assert_allclose(letters[0].end, 0.1 + 0.3, atol=0.08)
    assert [word.label for word in words] == ["ab"]


@pytest.mark.release
def test_the_path_of_the_corpus_stays_in_the_run(config, trained):
    assert trained.data.corpus == config.data.corpus
    for name in ("hybrid.safetensors", "words.graph", "words.arpa", "lexicon.txt"):
        assert b"manifest.tsv" not in (config.run / name).read_bytes()


@pytest.mark.release
def test_a_finished_run_is_not_run_again(config, trained):
    again = hybrid_run.train(config)
    np.testing.assert_array_equal(again.log_priors, trained.log_priors)
    assert again.tying == trained.tying
    with pytest.raises(ValueError, match="must be that of the run"):
        hybrid_run.train(dataclasses.replace(config, seed=1))


@pytest.mark.release
def test_a_run_gives_its_model_and_its_pronunciations(config, trained, tmp_path):
    assert hybrid_run.read_run(config.run).tying == trained.tying
    spoken = pronunciations.of_run(config.run, None, ["ab", "bab"])
    assert spoken["bab"] == (("b", "a", "b"),)
    assert pronunciations.of_run(config.run, None, ["ab"])["ab"] == (("a", "b"),)
    with pytest.raises(ValueError, match=r"no hybrid\.safetensors there"):
        hybrid_run.read_run(tmp_path)


@pytest.mark.release
def test_the_command_line_aligns(config, trained, tmp_path, capsys):
    soundfile.write(tmp_path / "one two.wav", speak("ab"), 8000)
    words = ["align", "--model", str(config.run), str(tmp_path / "one two.wav")]
    assert main([*words, "AB!"]) == 0
    (line,) = capsys.readouterr().out.splitlines()
    assert line.split()[0] == "one_two"
    assert line.split()[4] == "ab"
    (tmp_path / "said.txt").write_text("ab")
    assert main([*words, str(tmp_path / "said.txt"), "--phones"]) == 0
    labels = [line.split()[4] for line in capsys.readouterr().out.splitlines()]
    assert [label for label in labels if label != "SIL"] == ["a", "b"]
    assert main([*words, "ab", "--format", "textgrid"]) == 0
    assert 'name = "phones"' in capsys.readouterr().out
    assert main([*words, "ab " * 99]) == 2
    assert "do not fit the 99 words" in capsys.readouterr().err
    assert main([*words, "?"]) == 2
    assert "at least one word" in capsys.readouterr().err


@pytest.mark.release
def test_the_command_line_reads(config, trained, tmp_path, capsys):
    run = str(config.run)
    assert main(["evaluate", run, "--tune", "--sclite", str(tmp_path / "scores")]) == 0
    printed = capsys.readouterr().out
    assert "best: --graph.acoustic-scale" in printed
    assert "word error rate" in printed
    soundfile.write(tmp_path / "one.wav", speak("ab"), 8000)
    text = tmp_path / "texts.txt"
    text.write_text("\n".join("ab" + "a" * n for n in range(30)))
    model = tmp_path / "words.arpa"
    assert (
        main(
            [
                "train",
                "ngram",
                "--data",
                str(text),
                "--order",
                "2",
                "--words-of",
                run,
                "--output",
                str(model),
            ]
        )
        == 0
    )
    assert "30 sentences, 4 words" in capsys.readouterr().out
    words = ["transcribe", "--no-vad", "--model", run, str(tmp_path / "one.wav")]  # tones
    assert main([*words, "--graph.arpa", str(model), "--graph.acoustic-scale", "1"]) == 0
    assert capsys.readouterr().out == "ab\n"
    assert main([*words, "--nbest", "2", "--graph.beam", "60"]) == 0
    assert len(capsys.readouterr().out.splitlines()) == 2


@pytest.mark.release
def test_a_graph_is_built_once(config, trained, tmp_path, monkeypatch):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))
    words = config.run / "words.arpa"
    built = word_search.open_run(config.run, language_model=words)
    calls = []
    monkeypatch.setattr(decoding_graph, "build", lambda *parts: calls.append(parts) or built.graph)
    again = word_search.open_run(config.run, language_model=words)
    assert not calls
    for one, other in zip(again.graph.automaton, built.graph.automaton, strict=True):
        np.testing.assert_array_equal(one, other)
    arpa.write_arpa(tmp_path / "other.arpa", ngram.train(["ab", "ba ab"], order=1))
    word_search.open_run(config.run, language_model=tmp_path / "other.arpa")
    assert len(calls) == 1  # other words have another graph
    monkeypatch.setenv("GOSSAMER_CACHE", str(config.run / "config.json"))  # no folder
    assert word_search.open_run(config.run, language_model=words).graph is built.graph


@pytest.mark.release
@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["evaluate", "{run}", "--beam", "8"], "use `--graph.beam`"),
        (["evaluate", "{run}", "--graph.beam", "0"], "`beam` must be positive"),
        (["transcribe", "--model", "{run}", "--runtime", "onnx", "-"], "leave out `--runtime`"),
        (["transcribe", "--model", "{run}", "--nbest", "0", "a.wav"], "`--nbest` must be"),
        (["transcribe", "--model", "{run}", "--graph.arpa", "none.arpa", "-"], "none.arpa"),
    ],
)
def test_the_command_line_refuses(config, trained, capsys, options, message):
    assert main([option.format(run=config.run) for option in options]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.release
@pytest.mark.parametrize(
    "options",
    [
        {"learners": LearnersConfig(number=2), "unroll": 7},
        {
            "learners": LearnersConfig(number=2, algorithm="ssgd", weight_noise=1e-3),
            "compression": CompressionConfig("scalecom", rate=10.0),
        },
    ],
    ids=["gossip", "ScaleCom"],
)
def test_learners_share_the_work(config, tmp_path, options):
    found = hybrid_run.train(
        dataclasses.replace(config, pdfs=0, realignments=0, run=tmp_path / "run", **options)
    )
    error = json.loads((tmp_path / "run/result.json").read_text())["frame_error"]
    assert error < 0.45
    assert found.tying.num_pdfs == 3


@pytest.mark.release
@pytest.mark.parametrize("policy", ["int4_paper", "int4_max"])
def test_training_goes_on_in_four_bits(config, trained, policy):
    options = dataclasses.replace(
        config,
        start_from=config.run,
        quantize=policy,
        realignments=0,
        model=AcousticModelConfig(),  # whose place that of the first run takes
        lexicon="cmu",
        optimizer=OptimizerConfig(steps=12, peak_learning_rate=3e-3),
        run=config.run.with_name(policy),
    )
    found = hybrid_run.train(options)
    assert found.tying == trained.tying
    kept = (config.run / "stages/1/alignment.npz").read_bytes()
    assert (options.run / "stages/0/alignment.npz").read_bytes() == kept
    assert found.params["params"]["states"]["kernel"].codes.dtype == np.int8
    error = json.loads((options.run / "result.json").read_text())["frame_error"]
    assert error < 0.4
    assert (options.run / "hybrid.safetensors").stat().st_size < 0.5 * (
        config.run / "hybrid.safetensors"
    ).stat().st_size
    waveforms = [speak("ab").astype(np.float32)]
    one, other = (
        hybrid.log_likelihoods(model, waveforms)[0]
        for model in (found, hybrid_run.read_run(options.run))
    )
    np.testing.assert_array_equal(one, other)
    with pytest.raises(ValueError, match="is quantized"):
        hybrid_run.train(dataclasses.replace(options, start_from=options.run))


@pytest.mark.release
def test_a_quantized_export_is_adapted_and_keeps_words_and_priors(config, trained, tmp_path):
    idle = OptimizerConfig(steps=1, peak_learning_rate=1e-9)
    options = dataclasses.replace(config, realignments=0, optimizer=idle)
    source = hybrid_run.train(
        dataclasses.replace(options, start_from=config.run, quantize="int8", run=tmp_path / "bits")
    )
    arpa.write_arpa(tmp_path / "words.arpa", ngram.train(["ab", "aba", "bab"], order=1))
    export = tmp_path / "export"
    hybrid_export.export(tmp_path / "bits", export, language_model=tmp_path / "words.arpa")
    priors = np.linspace(-2, -1, source.tying.num_pdfs)  # which no counting gives
    hybrid.save(export / "hybrid.safetensors", source._replace(log_priors=priors))
    options = dataclasses.replace(options, start_from=export, run=tmp_path / "adapted")
    found = hybrid_run.train(options)
    assert found.quantize is None
    np.testing.assert_allclose(found.log_priors, priors, atol=1e-6)
    kernel = source.params["params"]["states"]["kernel"]
    np.testing.assert_allclose(  # files have half precision
        found.params["params"]["states"]["kernel"], dequantize(kernel), rtol=1e-3, atol=1e-7
    )
    assert word_search.open_run(options.run).graph.words == ("ab", "aba", "bab")
    assert hybrid_source.is_export(options.run)  # so that a run from it keeps them, too


@pytest.fixture(scope="module")
def pretrained(config, trained):
    """A finished run with two small layers in the place of Whisper's."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(whisper_constants.SIZES, "whisper-tiny", (2, 64))
        network = acoustic.network(WHISPER, 1)
        drawn = trees.initialize(network, jax.random.key(1), *acoustic.shapes(WHISPER))["params"]
        del drawn["states"]
        patch.setattr(whisper, "load_weights", lambda name: drawn)
        options = dataclasses.replace(
            config,
            start_from=config.run,
            realignments=0,
            model=WHISPER,
            unroll=20,
            frozen_layers=1,
            optimizer=OptimizerConfig(steps=40, peak_learning_rate=3e-3),
            run=config.run.with_name("whisper"),
        )
        hybrid_run.train(options)
        yield options


@pytest.fixture(scope="module")
def rounded(pretrained):
    folder = pretrained.run.with_name("rounded")
    words = ["export", str(pretrained.run), "--quantize", "int4_weights", "--output", str(folder)]
    assert main(words) == 0
    return folder


@pytest.mark.release
def test_frozen_layers_stay_as_they_are(pretrained):
    found = hybrid.read_run(pretrained.run).params["params"]
    for name, layer in whisper.load_weights("whisper-tiny").items():
        same = all(np.array_equal(found[name][part], np.float16(x)) for part, x in layer.items())
        assert same == (name.endswith("_1") or name == "convolution_2"), name
    with pytest.raises(ValueError, match="`frozen_layers` must be at most 2"):
        hybrid_run.train(dataclasses.replace(pretrained, frozen_layers=3))


@pytest.mark.release
def test_a_rounded_export_is_closer_to_float_than_the_nearest_codes(pretrained, rounded):
    exact, found = hybrid.read_run(pretrained.run), hybrid.read_run(rounded)
    assert found.params["params"]["expand_1"]["kernel"].bits == 4
    transform, params = fake_quantize(found.model.policy), exact.params["params"]
    nearest = exact._replace(params={"params": transform.apply(params, transform.init(params))})
    sound = [speak("ab").astype(np.float32)]
    exact, found, nearest = (one.log_likelihoods(sound)[0] for one in (exact, found, nearest))
    assert np.mean((found - exact) ** 2) < 0.5 * np.mean((nearest - exact) ** 2)


@pytest.mark.release
def test_only_transformers_in_float_are_rounded(config, rounded, tmp_path):
    for folder, message in (config.run, "has an LSTM"), (rounded, "is quantized already"):
        with pytest.raises(ValueError, match=message):
            hybrid_export.export(folder, tmp_path / "out", quantize="int8")
    assert not list(tmp_path.iterdir())


@pytest.mark.release
def test_recordings_over_the_last_bucket_are_not_aligned(config, trained):
    spoken = training_data.load_corpus(config.speech).train
    model = hybrid.read_run(config.run)
    words = pronunciations.of_run(config.run, None, sorted(set(" ".join(spoken.texts).split())))
    longest = np.median(spoken.seconds)
    found = hybrid_targets.find_targets(model, spoken, words, Console(quiet=True), longest=longest)
    assert [each is None for each in found] == list(spoken.seconds > longest)
    assert any(each is None for each in found)


@pytest.mark.release
def test_the_demo_goes_on_from_the_codes_of_an_export_and_reports(
    config, rounded, tmp_path, capsys
):
    words = f"train hybrid demo --model {rounded} --run {tmp_path} --frozen-layers 1 "
    words += f"--data {config.data.corpus} --data.buckets 1.0 4 --optimizer.steps 8"
    assert main(words.split()) == 0
    before, after = (hybrid.read_run(folder).params for folder in (rounded, tmp_path))
    for name in ("convolution_2", "expand_1"):
        codes = (one["params"][name]["kernel"].codes for one in (before, after))
        np.testing.assert_array_equal(*codes)
    assert np.any(before["params"]["states"]["bias"] != after["params"]["states"]["bias"])
    for shown in (capsys.readouterr().out, (tmp_path / "report.html").read_text()):
        assert "Before adaptation" in shown
        assert "ring" in shown


@pytest.mark.release
def test_a_pretrained_encoder_takes_over_states_and_alignment(config, trained, pretrained):
    options, found = pretrained, hybrid.read_run(pretrained.run)
    assert found.config == WHISPER
    versions = json.loads((options.run / "versions.json").read_text())
    assert versions["openai/whisper-tiny"].startswith("169d4a43")  # the commit on the hub
    idle = OptimizerConfig(steps=1, peak_learning_rate=1e-9)
    probed = dataclasses.replace(options, optimizer=idle, run=config.run.with_name("probed"))
    hybrid_run.train(probed)
    assert metrics.read_log(probed.run / "stages/0")[0]["frame_error"] < 0.35
    assert found.tying == trained.tying
    assert json.loads((options.run / "result.json").read_text())["frame_error"] < 0.35
    later = dataclasses.replace(options, start_from=options.run, model=config.model, unroll=0)
    later = dataclasses.replace(
        later, quantize="int4_weights", run=config.run.with_name("whisper4")
    )
    assert hybrid_run.train(later).config == WHISPER
    assert json.loads((later.run / "result.json").read_text())["frame_error"] < 0.4
    with pytest.raises(ValueError, match="has another encoder than whisper-tiny"):
        hybrid_run.train(dataclasses.replace(options, quantize="int8", run=None))


@pytest.mark.release
def test_mmi_parts_the_alignment_from_its_rivals(config, trained, tmp_path):
    options = dataclasses.replace(
        config,
        start_from=config.run,
        mmi=0.8,
        realignments=0,
        optimizer=OptimizerConfig(steps=40, peak_learning_rate=3e-2),
        log_every=2,
        run=tmp_path / "run",
    )
    found = hybrid_run.train(options)
    lines = metrics.read_log(tmp_path / "run/stages/0")
    assert np.mean([line["mmi"] for line in lines[-3:]]) < 0.5 * lines[0]["mmi"]
    assert found.tying == trained.tying
    assert json.loads((tmp_path / "run/result.json").read_text())["frame_error"] < 0.35


@pytest.mark.release
def test_other_recordings_are_aligned_by_the_run_to_go_on_from(config, trained, tmp_path):
    same = dataclasses.replace(config, data=trained.data, start_from=config.run, seed=1)
    assert hybrid_source.kept_targets(same)
    copy = shutil.copy(config.data.corpus, config.run.with_name("copy.tsv"))
    other = dataclasses.replace(
        config,
        start_from=config.run,
        data=dataclasses.replace(config.data, corpus=str(copy)),
        realignments=0,
        optimizer=OptimizerConfig(steps=2),
        run=tmp_path / "run",
    )
    hybrid_run.train(other)
    found = hybrid_targets.load(tmp_path / "run/stages/0/alignment.npz")
    kept = hybrid_targets.load(config.run / "stages/1/alignment.npz")
    assert [len(frames) for frames in found] == [len(frames) for frames in kept]
    agreement = np.mean(np.concatenate(found) == np.concatenate(kept))
    assert agreement > 0.8


@pytest.mark.release
def test_a_run_goes_on_only_from_one_of_the_same_data(config, trained):
    data = dataclasses.replace(config.data, sample_rate=16000)
    with pytest.raises(ValueError, match=r"`data.sample_rate` must be 8000, that of"):
        hybrid_run.train(dataclasses.replace(config, start_from=config.run, data=data))


def test_the_run_to_go_on_from_is_looked_up_first(config, tmp_path):
    data = dataclasses.replace(config.data, corpus=str(tmp_path / "none.tsv"))
    with pytest.raises(ValueError, match=r"nowhere: no hybrid\.safetensors there"):
        hybrid_run.train(
            dataclasses.replace(config, data=data, start_from=tmp_path / "nowhere", run=tmp_path)
        )
