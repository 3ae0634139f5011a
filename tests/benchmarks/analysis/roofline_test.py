"""The count of a program whose products and bytes are known."""

import pytest

from gossamer.benchmarks.analysis import roofline

PROGRAM = """HloModule step

%fused (a: bf16[64,32]) -> f32[64,64] {
  %a = bf16[64,32]{1,0} parameter(0)
  %b = f32[64,32]{1,0} convert(%a)
  ROOT %c = f32[64,64]{1,0} dot(%b, %b), lhs_contracting_dims={1}, rhs_contracting_dims={1}OPTION
}

ENTRY %main (x: bf16[2048]) -> f32[64,64] {
  %x = bf16[2048]{0} parameter(0)
  %rows = bf16[64,32]{1,0} bitcast(%x)
  %gram = f32[64,64]{1,0} fusion(%rows), kind=kCustom, calls=%fused
  ROOT %blas = (bf16[32,32]{1,0}, s8[4096]{0}) custom-call(%rows, %rows), \
custom_call_target="__cublas$gemm", backend_config={"lhs_contracting_dimensions":["0"]}
}
"""


@pytest.mark.parametrize(
    ("option", "rate"), [("", 495e12), (", operand_precision={highest,highest}", 67e12)]
)
def test_products_and_bytes_of_each_kernel(option, rate):
    fused, blas = roofline.count_kernels(PROGRAM.replace("OPTION", option))
    assert fused.product_seconds * rate == pytest.approx(2 * 64 * 64 * 32)
    assert fused.seconds * 3.35e12 == pytest.approx(2 * 2048 + 4 * 4096)
    assert blas.product_seconds * 989e12 == pytest.approx(2 * 32 * 32 * 64)
    assert blas.memory_seconds * 3.35e12 == pytest.approx(2 * 2048 + 2 * 1024)


def test_a_kernel_of_unknown_work_is_refused():
    with pytest.raises(ValueError, match="cannot count a custom-call"):
        roofline.count_kernels(PROGRAM.replace("__cublas", "__cudnn"))


LOOPS = """
%copy_row (a: f32[8,100], i: s32[]) -> f32[8,100] {
  %a = f32[8,100]{1,0} parameter(0)
  %i = s32[] parameter(1)
  %row = f32[1,100]{1,0} dynamic-slice(%a, %i, %i)
  ROOT %b = f32[8,100]{1,0} dynamic-update-slice(%a, %row, %i, %i)
}

%of_row (a: f32[8,100]) -> f32[8,100] {
  %a = f32[8,100]{1,0} parameter(0)
  %i = s32[] constant(0)
  ROOT %b = f32[8,100]{1,0} fusion(%a, %i), kind=kLoop, calls=%copy_row
}

%if_due (a: f32[8,100]) -> f32[8,100] {
  %a = f32[8,100]{1,0} parameter(0)
  ROOT %b = f32[8,100]{1,0} while(%a), body=%of_row, op_name="once_in_4_steps/while", \
backend_config={"known_trip_count":{"n":"8"}}
}

ENTRY %main (a: f32[8,100]) -> f32[8,100] {
  %a = f32[8,100]{1,0} parameter(0)
  ROOT %b = f32[8,100]{1,0} while(%a), body=%if_due, op_name="as_a_branch/while"
}
"""


def test_a_loop_in_some_steps_moves_only_its_rows():
    (kernel,) = roofline.count_kernels(LOOPS)
    assert kernel.times == 8 / 4
    assert kernel.seconds * 3.35e12 == pytest.approx(2 * (400 + 400 + 4))


BRANCHES = """
%twice (a: f32[8,100]) -> f32[8,100] {
  %a = f32[8,100]{1,0} parameter(0)
  %b = f32[8,100]{1,0} copy(%a)
  ROOT %c = f32[8,100]{1,0} copy(%b)
}

%once (a: f32[8,100]) -> f32[8,100] {
  %a = f32[8,100]{1,0} parameter(0)
  ROOT %b = f32[8,100]{1,0} custom-call(%a), custom_call_target="__cudnn$convForward"
}

%body (a: f32[8,100]) -> f32[8,100] {
  %a = f32[8,100]{1,0} parameter(0)
  %i = s32[] constant(0)
  ROOT %b = f32[8,100]{1,0} conditional(%i, %a, %a), branch_computations={%twice, %once}
}

ENTRY %main () -> f32[8,100] {
  %a = f32[8,100]{1,0} custom-call(), custom_call_target="AllocateBuffer"
  %b = f32[8,100]{1,0} while(%a), body=%body, backend_config={"known_trip_count":{"n":"5"}}
  %c = f32[8,100]{1,0} all-reduce-start(%b)
  ROOT %d = f32[8,100]{1,0} all-reduce-done(%c)
}
"""


def test_launches_count_trips_messages_and_the_shorter_branch():
    assert roofline.count_launches(BRANCHES) == [
        roofline.Launch("conditional", 0.0, 5),
        roofline.Launch("kernel", 2 * 3200 / 3.35e12, 5),
        roofline.Launch("collective", 0.0, 1),
    ]


FIRST_STEP = """
%one_row (a: f32[8,100]) -> f32[100] {
  %a = f32[8,100]{1,0} parameter(0)
  %flat = f32[800]{0} bitcast(%a)
  ROOT %b = f32[100]{0} slice(%flat), slice={[100:200]}
}

%body (a: f32[8,100]) -> f32[8,100] {
  %a = f32[8,100]{1,0} parameter(0)
  ROOT %b = f32[8,100]{1,0} copy(%a)
}

ENTRY %main (a: f32[8,100]) -> f32[100] {
  %a = f32[8,100]{1,0} parameter(0)
  %b = f32[8,100]{1,0} while(%a), body=%body, op_name="only_at_the_start/as_a_branch/while"
  ROOT %c = f32[100]{0} fusion(%b), kind=kLoop, calls=%one_row
}
"""


def test_launches_leave_out_the_first_steps_branch_and_what_a_slice_skips():
    assert roofline.count_launches(FIRST_STEP) == [
        roofline.Launch("conditional", 0.0, 1),
        roofline.Launch("kernel", 2 * 400 / 3.35e12, 1),
    ]
