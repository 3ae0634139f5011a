"""Which web pages may call the server.

Any page that is open in a browser on this machine can send requests to loopback. Two headers,
which a page cannot set, give it away:

    Origin   names the page, if that lies on another site
    Host     names the page's own site, if that has pointed its name at loopback (DNS rebinding)

Other programs may call the server by any name, such as host.docker.internal from a container.
A server with a key needs neither check, since such a page does not know the key.
"""

import dataclasses
import ipaddress
from urllib.parse import urlsplit

from ...core.guards import extras
from . import responses
from .errors import ApiError
from .settings import Access

with extras.needed("serve"):
    from starlette.datastructures import Headers
    from starlette.middleware.cors import CORSMiddleware
    from starlette.types import ASGIApp, Receive, Scope, Send

# Pages on the web, and local files or sandboxed frames. Installed programs and extensions of a
# browser have schemes of their own.
_ORIGINS_OF_PAGES = ("http://", "https://", "null")


def guard(app: ASGIApp, access: Access, *, has_key: bool) -> ASGIApp:
    """Lets the allowed origins call an application and read its answers; refuses other pages."""
    if access.origins:
        app = CORSMiddleware(
            app,
            allow_origins=access.origins,
            allow_methods=["GET", "POST"],
            allow_headers=["*"],  # OpenAI's clients send many of their own
            allow_private_network=True,
            expose_headers=[responses.WARNINGS_HEADER, "retry-after"],
        )
    return _Guard(app, access, has_key)


@dataclasses.dataclass(frozen=True)
class _Guard:
    """Answers the requests of foreign pages with an error, and passes on the others."""

    app: ASGIApp
    access: Access
    has_key: bool

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        answer = self.app
        if scope["type"] == "http":
            headers = Headers(scope=scope)
            try:
                if _is_from_page(headers):
                    self._check_host(headers.get("host"))
                self._check_origin(headers, is_preflight=scope["method"] == "OPTIONS")
            except ApiError as error:
                answer = responses.render_error(error)
        await answer(scope, receive, send)

    def _check_host(self, header: str | None) -> None:
        """Refuses a name that a stranger may have pointed at loopback."""
        if self.has_key or not self.access.is_loopback or not header:
            return
        try:
            name = (urlsplit(f"//{header}").hostname or "").removesuffix(".")
        except ValueError:  # a bracket is left open
            name = header
        is_local = name == "localhost" or name.endswith(".localhost")  # reserved by RFC 6761
        if not (is_local or _is_numeric(name) or name in self.access.hosts):
            raise ApiError(
                403,
                f"this server does not answer to the host {name!r:.80}; call it as localhost, or "
                "start it with `--allow-host` and that name.",
                code="host_not_allowed",
            )

    def _check_origin(self, headers: Headers, *, is_preflight: bool) -> None:
        """Refuses a page of another site, unless it is allowed."""
        origin = headers.get("origin")
        if origin is None or origin in self.access.origins or "*" in self.access.origins:
            return
        # A proxy may serve a page and this server as one site. If it rewrites `Host`, only the
        # browser still knows that.
        is_same_site = (
            origin.partition("://")[2] == headers.get("host")
            or headers.get("sec-fetch-site") == "same-origin"
        )
        is_foreign_page = origin.startswith(_ORIGINS_OF_PAGES) and not is_same_site
        # A browser sends a form without asking first, so refusing preflights would not be enough.
        if is_preflight or (is_foreign_page and not self.has_key):
            raise ApiError(
                403,
                f"pages of {origin!r:.80} may not call this server; start it with "
                "`--allow-origin` and that origin.",
                code="origin_not_allowed",
            )


def _is_from_page(headers: Headers) -> bool:
    """Tells a page's request from that of another program.

    By the Fetch standard a browser sends `Origin` with every POST, and so with every recording. A
    GET to the page's own site has none, but all browsers have "Gecko" in their `User-Agent`. A page
    that replaces this can read no more than the model's names and the server's health.
    """
    if "origin" in headers:
        return headers["origin"].startswith(_ORIGINS_OF_PAGES)
    return "Gecko" in headers.get("user-agent", "")


def _is_numeric(host: str) -> bool:
    """Tells whether a host is an IP address, which no name server can redirect."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
