"""What the searches say when they reach their limit of labels in one encoder frame."""

import logging

DEFAULT_LIMIT = 4
# A blocked label counts as lost text if it is likelier than all other symbols together. An
# untrained model is never that sure.
MIN_PROBABILITY = 0.5
FRAME_LIMIT_REACHED = (
    "the search reached this model's limit of labels in one encoder frame "
    "(`max_symbols_per_frame`), so the transcript may be incomplete."
)


def log_notice(message: str) -> None:
    """Logs what a correct program may meet, as any untrained model does; a server passes it on."""
    logging.getLogger("gossamer.speech").warning("gossamer: %s", message)


class LimitNotice:
    """Logs once for a search that the limit has blocked a likely label."""

    def __init__(self) -> None:
        self._is_logged = False

    def note_blocked(self, probability: float) -> None:
        """Takes the probability of the likeliest label that the limit has just blocked."""
        if probability > MIN_PROBABILITY and not self._is_logged:
            self._is_logged = True
            log_notice(FRAME_LIMIT_REACHED)
