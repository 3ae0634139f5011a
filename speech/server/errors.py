"""The ways in which a request ends without a transcript."""

from typing import Any


class ApiError(Exception):
    """An error that the client is told, in the shape of OpenAI's.

    Args:
        status: of HTTP.
        message: what is wrong, and the remedy.
        param: the field of the request that is at fault.
        code: names the kind of error, for programs.
    """

    def __init__(
        self, status: int, message: str, *, param: str | None = None, code: str | None = None
    ):
        super().__init__(message)
        self.status, self.param, self.code = status, param, code

    def body(self) -> dict[str, Any]:
        """Returns the error as a JSON object."""
        kind = "invalid_request_error"
        if self.status == 429:
            kind = "rate_limit_error"
        elif self.status >= 500:
            kind = "server_error"
        error = {"message": str(self), "type": kind, "param": self.param, "code": self.code}
        return {"error": error}


class ClientGoneError(Exception):
    """The client has closed its connection, so the work for it ends."""


def internal_error() -> ApiError:
    """Makes a client's error for an unexpected failure, whose details are for the log alone."""
    return ApiError(500, "the server failed on this request; its log tells why.")
