"""The test of arXiv:2106.04753, on explanations by spans.

experiment    one repetition: the methods, and the measures of their rankings
verdicts      the plans, the pilot, the claims and the figure
aspects       the texts and their spans
classifier    the model that is explained, and its training
"""
