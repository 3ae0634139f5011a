// The arguments of the kernel for convolutions with packed weights.

#pragma once

#include "calls.h"

// The height or the width of a convolution.  Positions count pixels of the image after it is spread and padded.
struct Axis {
  int size;     // pixels of the image
  int results;  // pixels of the result
  int stride;   // positions from one patch to the next
  int padding;  // zeros before the first pixel; a negative number crops
  int spacing;  // positions from one pixel to the next, with zeros between, as in a transposed convolution
};

// The images that a weight [taps x channels, outputs] convolves.  A sequence is an image of height 1.
struct Images {
  const float* numbers;    // [batch, height, width, channels]
  const float* smoothing;  // [channels] by pixel; else one factor for each input of the weight
  const int32_t* taps;     // [tap_count, 2]: positions within a patch, not negative, in the order of the weight's rows
  int batch, channels, tap_count;
  int rotation;  // inputs of each Hadamard transform after smoothing: 32, 64 or 128; or 1
  Axis axes[2];
  bool by_pixel;  // whether each pixel is rotated and rounded by itself, or each patch as a whole
  int stepped_bits = 0;    // if 2 to 4, inputs are rounded to codes of that width with steps; else to bytes
  bool has_codes = false;  // whether `numbers` are whole numbers that fit a byte with a sign, and need no rounding

  // The number of positions along an axis, up to the last one that a patch reads.
  int64_t extent(int axis) const {
    int last_tap = 0;
    for (int tap = 0; tap < tap_count; ++tap) last_tap = std::max(last_tap, taps[2 * tap + axis]);
    return int64_t(axes[axis].results - 1) * axes[axis].stride + last_tap + 1;
  }
};

extern "C" {

// y [batch, height, width, outputs] = x * W.  The weight has one scale for each output and no bias, steps if it has 4 bits, codes
// from -64 to 63 if it has 8, and inputs that are padded to a multiple of 32.  `helpers` may be null.
using Convolve = void(const Weight* weight, const Images* x, float* y, const Helpers* helpers);
Convolve convolve;
}
