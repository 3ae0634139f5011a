"""The names in a `policy_description` that its readers need without JAX."""

QUANTIZERS = "quantizers"  # the description's entry in a header
CUSTOM = "custom"  # the name of a policy that has none, and the kind of a user's quantizer
