// The arguments of the kernel for depthwise convolutions in float32.

#pragma once

#include "calls.h"

// The height or the width of a depthwise convolution.  A sequence is an image of height 1.  Positions count pixels
// of the image after it is spread and padded.
struct DepthwiseAxis {
  int size;      // pixels of the image
  int results;   // pixels of the result
  int taps;      // of the kernel
  int stride;    // positions from one patch to the next
  int padding;   // zeros before the first pixel; a negative number crops
  int dilation;  // positions from one tap to the next
  int spacing;   // positions from one pixel to the next, with zeros between, as in a transposed convolution
};

struct Depthwise {
  const float* images;  // [batch, height, width, channels]
  const float* kernel;  // [taps of the height, taps of the width, channels]
  float* results;       // [batch, height', width', channels]
  int batch, channels;
  DepthwiseAxis axes[2];
};

extern "C" {

// Convolves each channel with its own kernel.  What lies outside an image counts as zero.  `helpers` may be null.
using ConvolveDepthwise = void(const Depthwise* problem, const Helpers* helpers);
ConvolveDepthwise convolve_depthwise;
}
