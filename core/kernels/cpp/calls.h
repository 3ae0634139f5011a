// The arguments of the kernels, which calls.cpp offers to XLA and library.py to NumPy, and how they share work among threads.

#pragma once

#include <algorithm>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <functional>
#include <memory>
#include <thread>

// A thread pool that the caller lends, such as XLA's.  Its `number` threads run a scheduled task when they are free.
struct Helpers {
  std::function<void(void* pool, std::function<void()> task)> schedule;
  void* pool;
  int number;
};

// Calls `run(i)` for each i below `number`, and returns when all are done.  The caller works too, and helpers join as soon
// as they are free.  Nobody waits for a helper that has not begun, so a pool whose threads are all in here cannot deadlock.
inline void run_each(int number, const Helpers* helpers, const std::function<void(int)>& run) {
  if (!helpers || number == 1) {
    for (int i = 0; i < number; ++i) run(i);
    return;
  }
  struct Work {
    std::atomic<int> next{0}, done{0};
    const int number;
    const std::function<void(int)>& run;
    Work(int number, const std::function<void(int)>& run) : number(number), run(run) {}
    void take_part() {
      for (int i = next++; i < number; i = next++) run(i), ++done;
    }
  };
  const auto work = std::make_shared<Work>(number, run);
  for (int i = 1; i < std::min(helpers->number, number); ++i)
    helpers->schedule(helpers->pool, [work] { work->take_part(); });
  work->take_part();
  while (work->done < number) std::this_thread::yield();
}

constexpr int kStepped = 32;  // inputs that share a step
constexpr int kMaxStep = 15;  // so that a code of 4 bits times its step fits a byte

// What becomes of the results of a product while they are in the cache: activation((y + bias) factor + residual).
struct Epilogue {
  enum Activation : int { kNone, kRelu, kGelu, kSilu };
  const float* results;   // [rows, outputs]
  const float* bias;      // [outputs], or null
  const float* residual;  // [rows, outputs], or null
  int outputs;
  float factor;
  Activation activation;

  // Changes a tile of the results in place; epilogue.h has the fast way, for whole vectors.
  void apply(float* tile, int rows, int columns) const;
};

// A packed weight [inputs, outputs], code x step x scale; products.cpp has the layout.  `_Weight` of library.py mirrors it.
struct Weight {
  const uint8_t* lines;  // [blocks, inputs / 4, 64]
  const int8_t* steps;   // [blocks, inputs / 32, 32] whole numbers, of 4-bit codes in one group; or null
  const float* scales;   // [inputs / group, outputs], or null
  const float* bias;     // [outputs], or null
  int bits, inputs, outputs;
  int group;  // inputs that share a scale: all, or a multiple of four
  const Epilogue* epilogue = nullptr;

  int width() const { return bits == 4 ? 32 : 16; }  // outputs of a block
  int blocks() const { return (outputs + width() - 1) / width(); }

  // Copy 32 scales or biases, from the first output of a block on.  Beyond the last output they are 1 and 0.
  void read_scales(int index, int block, float* to) const { read(scales ? scales + size_t(index) * outputs : nullptr, block, 1, to); }
  void read_bias(int block, float* to) const { read(bias, block, 0, to); }

  // Copies the results of a block into a row of y, without those beyond the last output.
  void write(int block, const void* from, float* row) const {
    float* to = row + block * width();
    if ((block + 1) * width() > outputs) std::memcpy(to, from, 4 * (outputs - block * width()));
    else if (bits == 4) std::memcpy(to, from, 4 * 32);
    else std::memcpy(to, from, 4 * 16);
  }

 private:
  void read(const float* row, int block, float otherwise, float* to) const {
    const int first = block * width();
    if (row && first + 32 <= outputs) return void(std::memcpy(to, row + first, 4 * 32));
    for (int i = 0; i < 32; ++i) to[i] = row && first + i < outputs ? row[first + i] : otherwise;
  }
};

// The rows that a weight multiplies.  `_Inputs` of library.py mirrors it.
struct Inputs {
  enum Kind : int {
    kNumbers,  // multiplied as they are
    kRounded,  // times `smoothing`, rotated, and rounded to 8 bits with a scale for each row
    kCodes,    // whole numbers that span at most 255
  };
  const float* numbers;    // [rows, inputs]
  const float* smoothing;  // [inputs], or null
  int rows;
  Kind kind;
  int rotation;  // inputs of each Hadamard transform after smoothing, a power of two from 32 on; or 1
  int stepped_bits = 0;  // if 2 to 4, `kRounded` gives codes of that width, with a step for each `kStepped` inputs
};

void multiply_numbers(const Weight& weight, const Inputs& x, float* y, const Helpers* helpers);

// LSTM layers that run at once.  Arrays of frames are [problems, batch, frames, directions, ...], first and last states
// [problems, directions, batch, size], weights [problems, directions, ...].
struct LSTMShape {
  int problems, batch, frames, directions, size;
  const int32_t* lengths;  // [problems, batch]; the second direction runs from each row's last valid frame to its first
};

struct LayerNorm {
  const float *scale, *bias;  // [width]
  int width;
  float epsilon;
};

extern "C" {

// y [rows, outputs] = x W + bias.  Sums of whole numbers are exact in 32 bits.  `helpers` may be null.
using Project = void(const Weight* weight, const Inputs* x, float* y, const Helpers* helpers);
Project project;

// y [rows, width] = (x - mean) / sqrt(variance + epsilon) scale + bias, for each row.  `helpers` may be null.
using Normalize = void(const LayerNorm* layer, const float* x, int rows, float* y, const Helpers* helpers);
Normalize normalize;

// Runs LSTM layers with the gates z = projected + hidden W.  Writes the hidden states of all frames, and what the gradient
// needs: the hidden state that entered each frame, the cells and the gates.  If `site` is not null, it has {1 / scale, low,
// high} for each weight: hidden states are rounded to codes by these, and `scales` [4 size] dequantize their products.
using LSTMForward = void(const LSTMShape& shape, const float* projected, const float* recurrent, const float* scales,
                         const float* site, const float* hidden, const float* cell, float* hiddens, float* entered,
                         float* cells, float* gates, float* last_hidden, float* last_cell, const Helpers* helpers);
LSTMForward lstm_forward;

// Backpropagates through `lstm_forward`.  Takes the gradients of the hidden states and of the last state.  Writes the
// gradients of z, of the rounded hidden states (`seen`) and of the first state.  `recurrent` is dequantized; `slope`, unless
// null, is the derivative of the rounding of each hidden state.
using LSTMBackward = void(const LSTMShape& shape, const float* recurrent, const float* cell, const float* cells,
                          const float* gates, const float* slope, const float* gradients, const float* last_hidden,
                          const float* last_cell, float* dz, float* seen, float* dhidden, float* dcell,
                          const Helpers* helpers);
LSTMBackward lstm_backward;
}
