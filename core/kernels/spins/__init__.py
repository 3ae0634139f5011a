"""Monte Carlo sweeps of spins. The XLA form is the sampler of `physics.spins.crystals`."""
