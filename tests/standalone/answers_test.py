"""Transcripts and spans, from logits whose answer is known."""

import numpy as np

from gossamer.standalone import _answers, _sources

from .. import onnx_models


def test_ctc_merges_repeats_unless_a_blank_parts_them():
    path = [1, 2, 2, 0, 2, 1, 0, 1, 3, 3, 1]
    assert _answers.decode_ctc(np.eye(4)[path], ["", " ", "a", "b"]) == "aa b"


def test_a_span_lies_in_the_passage_and_ends_after_its_start(tmp_path):
    reader = _sources.open_source(str(onnx_models.write_text_model(tmp_path / "model"))).reader
    passage = "w2 w3  w4 w5"
    (encoding,) = reader.encode([("w1", passage)])
    #               CLS w1 SEP w2 w3 w4 w5 SEP
    starts, ends = [9, 9, 0, 0, 3, 0, 0, 0], [9, 9, 0, 2, 0, 1, 0, 9]
    assert _answers.find_span(passage, encoding, np.array([starts, ends])) == "w3  w4"
