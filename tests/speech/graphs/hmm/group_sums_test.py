import numpy as np

from gossamer.speech.graphs.hmm.group_sums import sum_groups


def test_each_group_has_the_sum_of_its_rows():
    generator = np.random.default_rng(0)
    rows, groups = generator.normal(size=(50, 3)), generator.integers(0, 7, 50)
    groups[groups == 4] = 5  # one without rows
    expected = np.stack([rows[groups == group].sum(axis=0) for group in range(7)])
    np.testing.assert_allclose(sum_groups(rows, groups, 7), expected, atol=1e-12)
