"""Training on machines that are unequal, or come and go; for two scripts of `learners`."""
