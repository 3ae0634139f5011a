"""Which warnings go to a client, and which to the log."""

import warnings

import pytest

from gossamer.core.guards import user_warnings
from gossamer.speech.server import notices


def warn_from(filename, message):
    warnings.warn_explicit(message, UserWarning, filename, 1)


def test_only_a_warning_about_speech_within_a_request_leaves_the_log():
    with pytest.warns(UserWarning, match="cache|nobody") as logged, notices.route_warnings():  # noqa: PT031
        with notices.collect() as told:
            warn_from(notices.__file__, "unsure")
            warn_from(notices.__file__, "unsure")
            warn_from("/a/library.py", "its cache in /private is damaged")
        warn_from(notices.__file__, "nobody asked")
    assert told == ["unsure"]
    assert len(logged) == 2


def test_a_logged_message_about_an_upload_reaches_the_client(caplog):
    of_upload, of_server = f"{notices.UPLOAD_PREFIX}1 has a gap", "the cache in /private is full"
    with notices.route_warnings():
        with notices.collect() as told:
            user_warnings.log(of_upload)
            user_warnings.log(of_server)
        user_warnings.log(of_upload)
    assert told == [of_upload]
    assert caplog.messages == [f"gossamer: {of_server}", f"gossamer: {of_upload}"]
