"""What programs and command lines are written against: names with their arguments, and options.

    python tests/released/interface.py names | gzip -9n > names-0.4.0.txt.gz
    python tests/released/interface.py options | gzip -9n > options-0.4.0.txt.gz

Both files come from a release that must keep working.  Each block begins with
a module or a command; then come its names, of classes also their members, or its options.
The names are those that stubs list; up to 0.3.0 they were all without an underscore.
"""

import contextlib
import functools
import gzip
import importlib
import inspect
import io
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import gossamer

PRESETS = "demo small single streaming synthetic adapted refined quantized paper paper_swb300"
COMMANDS = [
    *("evaluate", "explain", "translate", "audit", "transcribe", "align", "export", "alternatives"),
    *("corpus switchboard", "corpus synthetic", "corpus voices", "bench study", "exciton", "spins"),
    *("train language-model", "train hybrid", "train ngram", "train vision", "train language"),
    *("train translation", *(f"train speech {preset}" for preset in PRESETS.split())),
    *("suspects", "fit-exciton", "transition", "corpus check"),
    *(f"train speech {preset}" for preset in ("english", "english-quantized", "speakers")),
    *(f"train hybrid {preset}" for preset in ("demo", "adapted", "whisper", "speakers")),
    *("demo", "fit-photocurrent", "train whisper", "train hybrid gentle"),
    *("train parakeet", "train whisper demo", "quantize", "serve", "head", "node", "cache"),
    *("paper", "classify", "train transducer demo", "train classifier"),
    *("check", "corpus an4", "train transducer 2103.09935", "train transducer 2108.12074-bac"),
    *("train hybrid 2110.11199-single", "train hybrid paper", "quickstart"),
]


def read(name: str) -> dict[str, list[str]]:
    """The lines below each heading of a file that lies here."""
    text = gzip.decompress(Path(__file__).with_name(name).read_bytes()).decode()
    blocks = (block.split("\n  ") for block in text.strip().split("\n\n"))
    return {heading: lines for heading, *lines in blocks}


def list_modules() -> dict[str, Any]:
    """The packages that have stubs and the modules that these list, by their names."""
    root, modules = Path(gossamer.__file__).parent, {}
    fields = ("core", "language", "physics", "speech", "testing", "vision")
    for stub in [
        root / "__init__.pyi",
        *(x for name in fields for x in root.glob(f"{name}/**/*.pyi")),
    ]:
        package = importlib.import_module(
            ".".join(["gossamer", *stub.parent.relative_to(root).parts])
        )
        listed = [getattr(package, name) for name in package.__all__]
        modules |= {x.__name__: x for x in [package, *listed] if inspect.ismodule(x)}
    return dict(sorted(modules.items()))


def list_names(module: Any) -> Iterator[str]:
    """What a module defines, or imports for others, with the arguments and members of it."""
    for name in _own_names(module):
        value = getattr(module, name)
        yield name + describe_arguments(value)
        if inspect.isclass(value) and issubclass(value, tuple) and hasattr(value, "_fields"):
            yield f"{name} has {len(value._fields)} fields"  # programs unpack it
        for member in _members(value) if inspect.isclass(value) else ():
            yield f"{name}.{member}{describe_arguments(find(value, member))}"


def find(value: Any, path: str) -> Any:
    """An attribute of an attribute; fields of dataclasses count where only instances have them."""
    for name in path.split("."):
        fields = getattr(value, "__dataclass_fields__", {})
        value = fields[name] if name in fields else getattr(value, name)
    return value


def describe_arguments(value: Any) -> str:
    """The arguments as ``(first, *, second=2, third=...)``, with defaults that are plain."""
    try:
        arguments = inspect.signature(value).parameters.values() if callable(value) else None
    except ValueError:  # it is built in
        arguments = None
    if arguments is None:
        return ""
    plain = [
        each.replace(
            annotation=inspect.Parameter.empty,
            default=each.default if is_plain(each.default) else ...,
        )
        for each in arguments
    ]
    return str(inspect.Signature(plain))


def is_plain(default: Any) -> bool:
    """Whether there is no default, or one that is written as it is."""
    if type(default) is tuple:
        return all(map(is_plain, default))
    kinds = (bool, int, float, str, type(None))
    return default is inspect.Parameter.empty or type(default) in kinds


@functools.cache
def list_options(command: str) -> list[str]:
    """The options in a command's full help; those of earlier releases stay in their own files."""
    from gossamer.cli.main import main

    with contextlib.redirect_stdout(io.StringIO()) as shown, contextlib.suppress(SystemExit):
        main([*command.split(), "--help-all"])
    rows = re.findall(r"^  (--[\w.-]+(?:, --[\w.-]+)*)", shown.getvalue(), flags=re.MULTILINE)
    return sorted({"--help", *(option for row in rows for option in row.split(", "))})


def _own_names(module: Any) -> list[str]:
    """What a stub lists; of a module, what has an example, or else its constants."""
    if Path(module.__file__).with_suffix(".pyi").exists():
        return sorted(module.__all__)
    public = {name: value for name, value in vars(module).items() if not name.startswith("_")}
    own = [name for name, x in public.items() if getattr(x, "__module__", "") == module.__name__]
    with_example = [name for name in own if "Example:" in (public[name].__doc__ or "")]
    return sorted(with_example or filter(str.isupper, public))


def _members(cls: type) -> list[str]:
    """Public members, without those of classes that others wrote."""
    own = [each for each in cls.__mro__ if each.__module__.startswith("gossamer.")]
    names = {name for each in own for name in (*vars(each), *getattr(each, "_fields", ()))}
    names |= set(getattr(cls, "__dataclass_fields__", ()))
    return sorted(name for name in names if not name.startswith("_"))


def main() -> None:
    """Prints one of the two files."""
    if sys.argv[1:] == ["names"]:
        below = {name: [*list_names(module)] for name, module in list_modules().items()}
    else:
        below = {command: found for command in COMMANDS if (found := list_options(command))}
    for heading, lines in below.items():
        print(heading, *lines, sep="\n  ", end="\n\n")


if __name__ == "__main__":
    main()
