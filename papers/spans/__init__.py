"""The paper on explanations by spans, and the task of aspects on which it is tested."""
