"""Explanations of a text classifier by the texts that it was trained on.

prediction        `explain` and `explain_all` for packed classifiers, by TracInF
explainer         `Explainer` for classifiers of the hub, by influence functions from an index
spans             spans of a text, how they are masked, and TracIn++ between them
sketched_scores   TracIn++ for classifiers of the hub
evidence          the ranking of training texts, and the span that is marked in each
scores            the scores of a packed classifier's training texts, or of a shortlist
suspects          labels that look wrong; `label_review` makes a table of them
page              explanations in terminals and browsers
"""

from .evidence import FLOOR as FLOOR
from .evidence import PRICE as PRICE
from .evidence import Evidence as Evidence
from .evidence import Scored as Scored
from .prediction import Explanation as Explanation
from .prediction import describe as describe
from .prediction import explain as explain
from .prediction import explain_all as explain_all
