from . import audio as audio
from .api import SpeechRecognizer as SpeechRecognizer
from .api import Transcription as Transcription
from .api import load as load
from .decoding import beam_search as beam_search
from .decoding import greedy_decode as greedy_decode
from .scoring.word_error import word_error_rate as word_error_rate
from .training.transducer_loss import joint_transducer_loss as joint_transducer_loss
