"""The three papers on distributed training, and the small tasks on which learners are simulated."""
