"""The parts of `gossamer bench gpu`, whose command line is `devices/gpu.py`.

rows              what is compared, at which sizes
gossamer_work     our side of each row, and qwix's
jax_runner        compiles these programs, and runs or counts them
pytorch_work      PyTorch's side
work              what both libraries give to a worker
worker            a process that compiles some contenders, and times or counts them
scheduler         runs workers in parallel, and lets one at a time use the stopwatch
counts            launches and estimated times of a compiled program
report            the JSON file and its tables
"""
