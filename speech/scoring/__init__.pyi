from .by_set import SetScore as SetScore
from .by_set import score as score
from .word_error import Difference as Difference
from .word_error import WordErrorRate as WordErrorRate
from .word_error import paired_difference as paired_difference
from .word_error import word_error_rate as word_error_rate
