"""Which warnings go to a client, and which to the log."""

import logging
import warnings

import pytest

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


def test_a_logged_message_reaches_the_client(caplog):
    logger = logging.getLogger("gossamer.speech")
    with notices.route_warnings():
        with notices.collect() as told:
            logger.warning("gossamer: a notice")
        assert not caplog.messages
        logger.warning("gossamer: a notice")
    assert caplog.messages == [f"gossamer: {message}" for message in told] != []
