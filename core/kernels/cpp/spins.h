// The arguments of the Monte Carlo sweep of a magnetic crystal; physics/spins/crystals/_tables.py describes its tables.

#pragma once

#include "calls.h"

// A periodic block.  Sites are stored color after color; null stands for a term that it has not.
struct SpinBlock {
  int colors, sites, components, states;
  int bonds, partners;         // of each site: by exchange, and biquadratic ones
  bool has_matrices;           // whether J is 3 x 3, and not its diagonal
  const int32_t* neighbors;    // [sites, bonds]
  const float* exchange;       // [colors, bonds, components], or [colors, bonds, 3, 3]
  const float* anisotropy;     // [colors, 3, 3]
  const float* cubic;          // [colors]
  const float* cubic_axes;     // [colors, 3, 3]
  const int32_t* of_partners;  // [sites, partners]
  const float* biquadratic;    // [colors, partners]
  const float* outer;          // [sites, components, states], a field
  const float* beta;           // [states], 1 / kT
  const uint32_t* seed;        // [2]
};

// Gives all spins [sites, components, states] a heat bath, and then `turns` over-relaxations; Ising spins steps of Metropolis.
// `changes` [states] are those of the energy without the outer field.
extern "C" {
using SweepSpins = void(const SpinBlock* block, int turns, const float* spins, float* result, float* changes, const Helpers* helpers);
SweepSpins sweep_spins;
}
