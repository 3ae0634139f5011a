"""Hidden Markov models of phones: tied states, graphs of states, and forced alignment."""
