"""How much a server takes, and from whom; imports quickly, for help texts."""

import dataclasses
import re

from ...core.guards import limits

_HOST = r"[\w.-]+"
_ORIGIN = rf"\*|null|[a-z][a-z0-9+.-]*://({_HOST}|\[[0-9a-f:]+\])(:\d+)?"
_DEFAULT_PORT = re.compile(r"^(http://.*):80$|^(https://.*):443$")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Limits:
    """Server limits."""

    max_bytes: int = limits.UPLOAD_BYTES
    """Maximum request size in bytes."""
    max_seconds: float = limits.UPLOAD_SECONDS
    """Maximum audio duration per request in seconds, summed over all channels."""
    max_requests: int = limits.REQUESTS
    """Maximum number of concurrent requests, each counted from its first byte until its
    response."""
    max_temporary_bytes: int | None = None
    """Maximum total size of all requests' temporary files, in bytes. Defaults to enough for two
    maximum-size requests."""
    upload_timeout: float = 900.0  # the largest request takes 800 s at 1 Mbit/s
    """Time limit for uploading a request, in seconds."""
    shutdown_timeout: float = 60.0  # below the 90 s after which systemd kills a service
    """Seconds that requests in progress have to finish after SIGTERM or Ctrl-C."""

    def check_limits(self) -> None:
        """Raises `ValueError` for a limit that is no positive number."""
        for field in dataclasses.fields(Limits):
            value = getattr(self, field.name)
            if value is not None and not 0 < value < float("inf"):
                option = field.name.replace("_", "-")
                raise ValueError(f"`--{option}` must be positive and finite, got {value}.")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Access:
    """Who may call a server, and by which names."""

    any_model: bool = False  # whether every name of a model means the server's
    origins: tuple[str, ...] = ()  # whose pages may call it, from `parse_origin`
    hosts: tuple[str, ...] = ()  # its names besides localhost, from `parse_host`
    is_loopback: bool = True  # whether only this machine can connect; else it has any name


def parse_origin(written: str) -> str:
    """Spells an origin as browsers send it; raises `ValueError` if it is none."""
    origin = written.lower().removesuffix("/")
    if not re.fullmatch(_ORIGIN, origin, re.ASCII):
        raise ValueError(
            "`--allow-origin` takes a scheme and a host without a path, such as "
            f"http://localhost:3000, or '*' for all, got {written!r}; repeat it for each origin."
        )
    return _DEFAULT_PORT.sub(r"\1\2", origin)  # which browsers leave out


def parse_host(written: str) -> str:
    """Spells the name of a host as it is compared; raises `ValueError` if it is none."""
    if not re.fullmatch(_HOST, written, re.ASCII):
        raise ValueError(
            "`--allow-host` takes a name without scheme and port, such as speech.example.org, got "
            f"{written!r}; repeat it for each name."
        )
    return written.lower().removesuffix(".")
