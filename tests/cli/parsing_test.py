"""One spelling for each thing, the earlier ones hidden, and a help that begins with the common."""

import contextlib
import dataclasses
import re
from pathlib import Path
from typing import Annotated, Literal

import pytest
import tyro

from gossamer.cli import _parsing, corpus, main, train, train_vision
from gossamer.cli._options import list_options
from gossamer.core import processes, spellings
from gossamer.vision.config import NetworkConfig

TRAININGS = [f"train {field}" for field in train.FIELDS] + ["train transducer demo"]
COMMANDS = [name for name in main.COMMANDS if name not in ("train", "corpus", "bench")]
COMMANDS += [*TRAININGS, "bench study"]
COMMANDS += [f"corpus {kind}" for kind in re.findall(r"^  (\w+)  +", corpus.USAGE, re.MULTILINE)]

WITH_FOLDER = ["exciton", "fit-exciton f", "fit-photocurrent f", "spins", "transition f", "audit m"]
WITH_FOLDER += ["demo", "quickstart", "paper", "bench study"]
WITH_FOLDER += [command for command in TRAININGS if command != "train ngram"]


class Parsed(Exception):
    """Carries what a command has made of its words, in place of running it."""


@pytest.fixture
def parse(monkeypatch):
    """Returns the options that tyro makes of a command line."""
    cli = tyro.cli

    def stop(*arguments, **options):
        raise Parsed(cli(*arguments, **options))

    def parse(line):
        with pytest.raises(Parsed) as parsed:
            main.main(line.split())
        return parsed.value.args[0]

    monkeypatch.setattr(tyro, "cli", stop)
    return parse


@pytest.fixture
def read_help(capsys):
    def read_help(command, flag):
        with pytest.raises(SystemExit, match="0"):
            main.main([*command.split(), flag])
        return capsys.readouterr().out

    return read_help


def find_flags(text):
    return set(re.findall(r"(?<![\w-])--[a-z][\w.-]*\w", text))


def find_rows(text):
    return re.findall(r"^  (--[\w.-]+)", text, re.MULTILINE)


def test_the_peak_learning_rate_and_a_preset_have_two_spellings(parse):
    plain = parse("train transducer paper_swb300 --optimizer.learning-rate 1")
    assert parse("train transducer paper-swb300 --optimizer.peak-learning-rate 1") == plain


@pytest.mark.sampled(2, 2)
@pytest.mark.parametrize("command", WITH_FOLDER)
def test_a_folder_of_results_has_both_flags(command, parse):
    assert parse(f"{command} --run here") == parse(f"{command} --output here") != parse(command)


def test_the_model_of_images_is_a_network_or_a_name_on_the_hub():
    def network(*words):
        return train_vision._parse([*words], train_vision.Arguments()).network

    assert network("--model", "vgg19") == NetworkConfig("vgg19")
    assert network("--model", "timm/x") == NetworkConfig(pretrained="timm/x")
    with pytest.raises(ValueError, match=r"no network 'resnet81'; name a ResNet of timm.* vgg19"):
        network("--model", "resnet81")


@pytest.mark.parametrize(
    ("name", "fault"), [([], "no preset is named"), (["dmeo"], "no preset 'dmeo'")]
)
def test_a_transducer_needs_a_preset(name, fault, capsys):
    assert main.main(["train", "transducer", *name, "--data", "l.tsv"]) == 2
    assert f"{fault}; after `train transducer`, give one of demo, small" in capsys.readouterr().err


@pytest.mark.parametrize("field", ["hybrid", "classifier", "parakeet"])
def test_a_cluster_takes_trainings(field, parse, monkeypatch):
    joined = []
    monkeypatch.setattr(processes, "join", joined.append)
    parse(f"--cluster slurm train {field}")
    assert joined == ["slurm"]


@pytest.mark.sampled(3)
@pytest.mark.parametrize("command", COMMANDS)
def test_the_help_is_short(command, read_help):
    short, full = read_help(command, "--help"), read_help(command, "--help-all")
    common = find_rows(short)
    assert len(common) <= 9
    assert find_rows(full)[: len(common)] == common
    assert ("--help-all" in short) == (len(find_rows(full)) > len(common))
    assert "default: None" not in full
    assert not re.search(r"(?m)^\w+\(.*\):$", full)  # a signature of Python as a title


@pytest.mark.sampled(2, 2)
@pytest.mark.parametrize("command", COMMANDS)
def test_the_help_knows_the_flags_of_the_parser(command, monkeypatch, capsys):
    """The oracle is tyro's own help, which hides nothing."""
    classes = []

    def note(config_class, defaults):
        classes.append(config_class)
        return list_options(config_class, defaults)

    monkeypatch.setattr(_parsing, "list_options", note)
    monkeypatch.setenv("COLUMNS", "80")  # two tables side by side would be in each other's way
    with contextlib.suppress(SystemExit):
        main.main([*command.split(), "--help"])
    capsys.readouterr()
    with contextlib.suppress(SystemExit):
        tyro.cli(classes[0], args=["--help"], description="")
    tables = capsys.readouterr().out.partition("\n\n")[2]
    rows = re.findall(r"^[│ ] (--\w[\w.-]*)", tables, re.MULTILINE)
    options = [option for option in list_options(classes[0]) if option.flag]
    ours = {flag for option in options for flag in (option.flag, *option.aliases)}
    assert {row for row in rows if ".no-" not in row} <= ours  # not the second half of a switch
    assert ours <= find_flags(tables)


@dataclasses.dataclass(frozen=True)
class Optimizer:
    """The optimizer."""

    peak_rate: Annotated[float, spellings.flag("--rate", "--optimizer.peak-rate")] = 0.5
    """Falls to 1%
    at the end."""
    clip: bool = True
    """Clip gradients."""


@dataclasses.dataclass(frozen=True)
class Run:
    """A run."""

    files: tyro.conf.Positional[tuple[Path, ...]]
    """Files."""
    bits: Literal[4, 8] | None = None
    """By default float."""
    optimizer: Optimizer = dataclasses.field(default_factory=Optimizer)


def test_the_layout_of_a_help_with_the_defaults_of_a_preset(capsys):
    preset = Run((), optimizer=Optimizer(peak_rate=2.0))
    description = "Does\nit.\n\nexamples:\n  gossamer do a"
    with pytest.raises(SystemExit, match="0"):
        _parsing.parse(Run, ["--help-all"], "do", description, common=["--rate"], defaults=preset)
    assert capsys.readouterr().out.splitlines() == [
        "usage: gossamer do [OPTIONS] [FILES ...]",
        "",
        "Does it.",
        "",
        "arguments:",
        "  FILES ...                 Files.",
        "",
        "common options:",
        "  --rate FLOAT              Falls to 1% at the end. (default: 2.0)",
        "",
        "A run:",
        "  --bits {4,8}              By default float.",
        "",
        "The optimizer:",
        "  --optimizer.clip, --optimizer.no-clip",
        "                            Clip gradients. (default: on)",
        "",
        "examples:",
        "  gossamer do a",
    ]


def test_a_file_may_be_called_help():
    parsed = _parsing.parse(Run, ["--", "--help"], "do", "")
    assert parsed == Run((Path("--help"),))


def test_commands_are_listed_by_job(capsys):
    assert main.main(["--help"]) == 0
    assert re.search(r"\nrecordings:\n  transcribe .*\n  serve ", capsys.readouterr().out)
