from .classification.classifier import load as load
from .classification.classifier import predict as predict
from .explanation import explain as explain
