#!/bin/sh
# Reruns the manual's compile-only tables for GPUs, and stores their figures beside the scripts.
# It needs no GPU, and takes about 20 minutes of one core:
#
#     source .venv/bin/activate
#     pip install qwix
#     make .venv/.cuda
#     PYTHONPATH=.venv/cuda tools/compile_tables.sh
#
# Two more tables need environments of their own, and have no stored figures. Compare them by hand:
# benchmarks/learners/overlap.py (libtpu) and benchmarks/learners/maxtext_step.py (MaxText).
set -eu
cd "$(dirname "$0")/.."

run() {
    script=$1
    shift
    python "benchmarks/$script.py" --store "$@"
}

methods="dense_adamw diloco diloco_adamw sparse_adamw muloco local_steps gossip_awc
    delay_by_one sparse_sgd scalecom power_sgd low_rank_adamw straight_through"
run learners/step_costs --h100 --devices-per-node 32 --layers 32 --width 4096 --methods $methods
run learners/step_costs --h100 --devices-per-node 32 --layers 88 --width 8192 --methods $methods

run learners/overlap_on_h100
run learners/overlap_on_h100 --nodes 4
run learners/overlap_on_h100 --nodes 4 --untied

run quantization/sharded_training --size 8B --jobs fsdp --axes auto
run quantization/sharded_training --size 8B --jobs fsdp --axes explicit --methods w4a8 q4_0
run quantization/sharded_training --size 8B --jobs lora tensor experts --methods w4a8 q4_0
run quantization/sharded_training --size 1B --jobs tensor experts --axes auto --methods w4a8

run devices/preset_memory
