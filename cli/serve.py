"""``gossamer serve``: keep a recognizer loaded, behind OpenAI's audio API."""

import contextlib
import dataclasses
import os
import re
from pathlib import Path
from typing import Annotated, Literal

import tyro

from ..core import spellings
from ..core.guards import extras
from ..speech.config import default_model
from ..speech.server.settings import Access, Limits, parse_host, parse_origin
from ._parsing import parse
from .search import ModelOptions, load_options, parse_search

DESCRIPTION = """Run a speech-to-text server that is compatible with OpenAI's audio API. The server
keeps the model loaded, and prints its URL when it is ready. On SIGTERM or Ctrl-C, it finishes the
requests in progress and exits. A second signal stops it immediately.

examples:
  gossamer serve
  gossamer serve --model whisper-base --port 9000 --words names.txt
  gossamer serve --any-model --allow-origin http://localhost:3000
  gossamer serve --host 0.0.0.0 --key-file key.txt"""
_COMMON = ("--model", "--host", "--port", "--key-file", "--language", "--words")
_EXTRA_MODULES = ("starlette", "uvicorn", "python_multipart")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Arguments(ModelOptions, Limits):
    """Model and server options."""

    pretrained: Annotated[str | None, spellings.MODEL] = None
    """Model to serve: `parakeet`, a Whisper model such as `whisper-base`, the Hugging Face Hub name
    of a Parakeet or Whisper model, or your own run folder, model file or export. The bundled
    `english` needs no download. The default is that of `gossamer transcribe`: Parakeet."""
    runtime: Literal["auto", "jax", "onnx"] = "auto"
    """Inference runtime. `onnx` requires a folder written by `gossamer export`."""
    vad: bool = True
    """Use voice activity detection: skip silence, and keep only high-confidence words from audio
    that is classified as non-speech."""
    host: str = "127.0.0.1"
    """Address to listen on. An address that other machines can reach requires an API key or
    `--without-key`."""
    port: int = 8000
    """Port to listen on. 0 selects a free port."""
    key_file: Path | None = None
    """File with the API key that clients must send. By default, the key is `$GOSSAMER_API_KEY`."""
    without_key: bool = False
    """Allow listening on a non-loopback address without an API key."""
    any_model: bool = False
    """Accept requests with any model name, or none. By default, only the served model's names and
    OpenAI's model names are accepted."""
    allow_origin: Annotated[tuple[str, ...], tyro.conf.UseAppendAction] = ()
    """Origin whose web pages may call the server (CORS), such as http://localhost:3000. '*' allows
    all origins."""
    allow_host: Annotated[tuple[str, ...], tyro.conf.UseAppendAction] = ()
    """Host name, in addition to localhost, that browsers may use to reach a loopback server that
    has no API key."""

    @property
    def model(self) -> str:
        """The name or the path of the model."""
        return str(self.pretrained or default_model.read() or default_model.PARAKEET)


def _parse(words: list[str]) -> Arguments:
    return parse(Arguments, words, "serve", DESCRIPTION, common=_COMMON)


def main(words: list[str]) -> int:
    """Runs the command with the words after its name; returns the exit status."""
    # Set before NumPy loads: thread synchronization would cost more than it saves.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    arguments = parse_search(_parse, words, lambda parsed: parsed.model)
    arguments.check()
    arguments.check_limits()
    key = _read_key(arguments.key_file)
    origins = tuple(map(parse_origin, arguments.allow_origin))
    hosts = tuple(map(parse_host, arguments.allow_host))
    extras.require("serve", *_EXTRA_MODULES)
    from ..speech import api
    from ..speech.server import app, listening
    from ..speech.server.recognizer import SharedEngine

    # The address comes first, since loading a model may take minutes.
    may_be_public = key is not None or arguments.without_key
    with listening.bind(arguments.host, arguments.port, may_be_public=may_be_public) as listener:
        model = arguments.model
        options = load_options(arguments, model, words)
        engine = api.load(model, runtime=arguments.runtime, **options).engine
        with contextlib.closing(SharedEngine(engine, vad=arguments.vad)) as recognizer:
            recognizer.warm_up()
            access = Access(
                any_model=arguments.any_model,
                origins=origins,
                hosts=(*hosts, arguments.host.lower()),
                is_loopback=listening.is_loopback(listener),
            )
            routes = app.make_app(recognizer, arguments.model, arguments, key, access)
            listening.run(routes, listener, arguments.shutdown_timeout)
    return 0


def _read_key(path: Path | None) -> str | None:
    """Reads the key of a file or of the environment. It is no option, which all users could see."""
    if path is None:
        origin, key = "GOSSAMER_API_KEY", os.environ.get("GOSSAMER_API_KEY")
    else:
        origin, key = path, path.read_text(encoding="utf-8", errors="replace").strip()
    if key is not None and not re.fullmatch("[!-~]+", key):
        raise ValueError(
            f"{origin}: a key must be one word of ASCII characters; make one by "
            "`openssl rand -hex 32`."
        )
    return key
