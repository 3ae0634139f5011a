"""Batches, augmentation, losses and steps of speech training.

Terms:

    bucket  a padded batch shape: the longest audio, the longest text and the batch size (`rows`)
    plan    the list of each batch's rows, without their audio
    share   the rows of a batch that one process reads
"""
