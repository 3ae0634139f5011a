from .classification.classifier import load as load
from .classification.classifier import predict as predict
from .explanation import Evidence as Evidence
from .explanation import Explanation as Explanation
from .explanation import explain as explain
from .explanation.explainer import Explainer as Explainer
from .texts.data import load_corpus as load_corpus
