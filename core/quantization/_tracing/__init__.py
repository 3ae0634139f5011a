"""A jaxpr interpreter that finds the uses of each weight and multiplies its codes instead."""
