"""How much a server takes; imports quickly, for help texts."""

import dataclasses

from ...core.guards import limits


@dataclasses.dataclass(frozen=True, kw_only=True)
class Limits:
    """What a server takes."""

    max_bytes: int = limits.UPLOAD_BYTES
    """Size of the largest request."""
    max_seconds: float = limits.UPLOAD_SECONDS
    """Most seconds of sound in a request, summed over its channels."""
    max_requests: int = limits.REQUESTS
    """Most requests at a time, from their first byte to their answer."""

    def check_limits(self) -> None:
        """Raises `ValueError` for a limit that is no positive number."""
        for field in dataclasses.fields(Limits):
            value = getattr(self, field.name)
            if not 0 < value < float("inf"):
                option = field.name.replace("_", "-")
                raise ValueError(f"`--{option}` must be positive and finite, got {value}.")
