// A Monte Carlo sweep of a magnetic crystal: what physics/spins/crystals/_sweeps.py defines, with the same random numbers.
//
// States are independent, so 16 of them make a task, side by side in vectors.  Its spins stay in the cache of one core, and
// the field on a site is summed in registers.

#include "spins.h"

#include "vector_math.h"

namespace {

constexpr int kStates = kParts * kLanes;  // of a task

// A spin or a field, in `kLanes` states.
template <int kComponents>
struct Spin {
  Floats of[kComponents];
  Floats& operator[](int component) { return of[component]; }
  Floats operator[](int component) const { return of[component]; }
};

template <int kComponents>
Floats dot(const Spin<kComponents>& a, const Spin<kComponents>& b) {
  Floats sum = {};
  for (int c = 0; c < kComponents; ++c) sum += a[c] * b[c];
  return sum;
}

inline Floats dot(const float* a, const Spin<3>& b) { return a[0] * b[0] + a[1] * b[1] + a[2] * b[2]; }

// Numbers in [0, 1) for the angle to the field, the angle around it, and Metropolis's rule.
struct Uniforms {
  Floats height, turns, accept;
};

// Threefry-2x32 with 20 rounds, of the counters (site, state); as `threefry` and `three_uniforms` of sampler.py.
inline Uniforms draw(const uint32_t* seed, uint32_t site, uint32_t first_state) {
  constexpr int kRotations[2][4] = {{13, 15, 26, 6}, {17, 29, 16, 24}};
  const uint32_t schedule[3] = {seed[0], seed[1], seed[0] ^ seed[1] ^ 0x1BD11BDAu};
  Words low = Words{} + (site + schedule[0]), high;
  for (int lane = 0; lane < kLanes; ++lane) high[lane] = first_state + lane + schedule[1];
  for (int group = 0; group < 5; ++group) {
    for (const int by : kRotations[group % 2]) low += high, high = low ^ (high << by | high >> (32 - by));
    low += schedule[(group + 1) % 3], high += schedule[(group + 2) % 3] + group + 1;
  }
  const auto as_floats = [](Words bits) { return __builtin_convertvector(Ints(bits), Floats); };
  return {as_floats(low >> 8) * 0x1p-24f, as_floats(high >> 12) * 0x1p-20f, as_floats((low & 0xff) << 12 | (high & 0xfff)) * 0x1p-20f};
}

// e^x, but 1 at most: the chance of a step whose gain over kT is x.
inline Floats chance(Floats x) { return power_of_two<true>((x < 0 ? x : fill(0)) * 1.44269504f); }

// A unit vector in equilibrium with a field over kT; as `direction_in_field` and `circle` of sampler.py.
inline Spin<3> heat_bath(const Spin<3>& field, const Uniforms& uniforms) {
  const Floats strength = square_root(dot(field, field));
  const Floats scale = strength < 1e-12f ? fill(0) : 1 / larger(strength, fill(1e-12f));
  const Floats x = field[0] * scale, y = field[1] * scale, z = strength < 1e-12f ? fill(1) : field[2] * scale;
  Floats along = 1 + logarithm(1 - uniforms.height * (1 - chance(-2 * strength))) * scale;
  along = strength < 1e-2f ? 1 - 2 * uniforms.height : larger(along, fill(-1));
  const Floats across = square_root(larger(1 - along * along, fill(0)));

  const Floats half = uniforms.turns - 0.5f, t = half * half;
  const Floats sine = half * (3.1415926263f + t * (-5.1677094942f + t * (2.5500717491f + t * (-0.5982756196f + t * 0.0776567116f))));
  const Floats cosine = 1 + t * (-4.9348021186f + t * (4.0587088393f + t * (-1.3352100232f + t * (0.2349332837f - t * 0.0243961144f))));
  const Floats a = across * (sine * sine - cosine * cosine), b = across * -2 * sine * cosine;

  const Floats sign = z < 0 ? fill(-1) : fill(1), q = -1 / (sign + z), mixed = x * y * q;
  return {{a * (1 + sign * x * x * q) + b * mixed + along * x, a * sign * mixed + b * (sign + y * y * q) + along * y,
           along * z - a * sign * x - b * y}};
}

inline Spin<3> over_relax(const Spin<3>& old, const Spin<3>& field) {
  const Floats along = 2 * dot(field, old) / larger(dot(field, field), fill(1e-20f));
  Spin<3> mirrored;
  for (int c = 0; c < 3; ++c) mirrored[c] = along * field[c] - old[c];
  const Floats scale = 1 / square_root(dot(mirrored, mirrored));  // rounding would add up
  for (int c = 0; c < 3; ++c) mirrored[c] *= scale;
  return mirrored;
}

// The states of one task.
template <int kComponents, bool kMatrices>
class Task {
  using Site = Spin<kComponents>[kParts];

 public:
  Task(const SpinBlock& block, int first, const float* spins)
      : block_(block), first_(first), per_color_(block.sites / block.colors), spins_(reinterpret_cast<Site*>(scratch<Floats, 0>(size_t(block.sites) * kParts * kComponents))) {
    for (int part = 0; part < kParts; ++part) beta_[part] = read(block.beta, part);
    for (int site = 0; site < block.sites; ++site)
      for (int part = 0; part < kParts; ++part)
        for (int c = 0; c < kComponents; ++c) spins_[site][part][c] = read(spins + row(site, c), part);
  }

  // Turn 0 is the heat bath.
  void update(int turn) {
    for (int site = 0; site < block_.sites; ++site) {
      Site fields;
      sum_field(site, fields);
      for (int part = 0; part < kParts; ++part) {
        const Spin<kComponents> old = spins_[site][part];
        Spin<kComponents> field = fields[part];
        for (int c = 0; c < kComponents; ++c)
          field[c] = beta_[part] * (block_.outer ? field[c] + read(block_.outer + row(site, c), part) : field[c]);
        const Spin<kComponents> spin = spins_[site][part] = step(site, part, turn, field);
        changes_[part] -= gain(site, part, spin, fields[part]) - gain(site, part, old, fields[part]);
      }
    }
  }

  void write(float* spins, float* changes) const {
    for (int part = 0; part < kParts; ++part) {
      write(changes_[part], part, changes);
      for (int site = 0; site < block_.sites; ++site)
        for (int c = 0; c < kComponents; ++c) write(spins_[site][part][c], part, spins + row(site, c));
    }
  }

 private:
  // Minus the energy of all terms with one spin, whose neighbors give it a field.
  Floats gain(int site, int part, const Spin<kComponents>& spin, const Spin<kComponents>& field) const {
    if constexpr (kComponents == 1) return dot(spin, field);
    else return dot(spin, field) + on_site(site, spin) + biquadratic(site, part, spin);
  }

  Spin<kComponents> step(int site, int part, int turn, const Spin<kComponents>& field) const {
    const Spin<kComponents>& old = spins_[site][part];
    const auto uniforms = [&] { return draw(block_.seed, site, uint32_t(turn) * block_.states + first_ + part * kLanes); };
    if constexpr (kComponents == 1) {
      if (turn) return {{uniforms().height < chance(-2 * field[0] * old[0]) ? -old[0] : old[0]}};
      const Floats up = chance(2 * field[0]), down = chance(-2 * field[0]);
      return {{uniforms().height < up / (up + down) ? fill(1) : fill(-1)}};
    } else {
      const bool is_linear = !block_.anisotropy && !block_.cubic && !block_.partners;
      if (is_linear) return turn ? over_relax(old, field) : heat_bath(field, uniforms());
      // The proposal is exact for the field alone; Metropolis's rule adds the other terms.
      const Uniforms drawn = uniforms();
      Spin<3> proposed = turn ? over_relax(old, field) : heat_bath(field, drawn);
      const auto is_taken = drawn.accept < chance(beta_[part] * (gain(site, part, proposed, {}) - gain(site, part, old, {})));
      for (int c = 0; c < 3; ++c) proposed[c] = is_taken ? proposed[c] : old[c];
      return proposed;
    }
  }

  void sum_field(int site, Site& fields) const {
    constexpr int kNumbers = kMatrices ? 9 : kComponents;
    const int32_t* neighbors = block_.neighbors + size_t(site) * block_.bonds;
    const float* exchange = block_.exchange + size_t(site / per_color_) * block_.bonds * kNumbers;
    Floats sums[kParts][kComponents] = {};
    for (int bond = 0; bond < block_.bonds; ++bond, exchange += kNumbers) {
      const Site& there = spins_[neighbors[bond]];
      for (int c = 0; c < kComponents; ++c)
        for (int part = 0; part < kParts; ++part) {
          if constexpr (kMatrices) sums[part][c] += dot(exchange + 3 * c, there[part]);
          else sums[part][c] += exchange[c] * there[part][c];
        }
    }
    for (int part = 0; part < kParts; ++part)
      for (int c = 0; c < kComponents; ++c) fields[part][c] = sums[part][c];
  }

  // Minus the energy of both anisotropies.
  Floats on_site(int site, const Spin<3>& spin) const {
    const int color = site / per_color_;
    Floats sum = {};
    for (int c = 0; block_.anisotropy && c < 3; ++c) sum += spin[c] * dot(block_.anisotropy + 9 * color + 3 * c, spin);
    for (int edge = 0; block_.cubic && edge < 3; ++edge) {
      const Floats cosine = dot(block_.cubic_axes + 9 * color + 3 * edge, spin), square = cosine * cosine;
      sum += block_.cubic[color] * square * square;
    }
    return sum;
  }

  Floats biquadratic(int site, int part, const Spin<3>& spin) const {
    Floats sum = {};
    for (int i = 0; i < block_.partners; ++i) {
      const Floats cosine = dot(spin, spins_[block_.of_partners[size_t(site) * block_.partners + i]][part]);
      sum += block_.biquadratic[size_t(site / per_color_) * block_.partners + i] * cosine * cosine;
    }
    return sum;
  }

  size_t row(int site, int component) const { return (size_t(site) * kComponents + component) * block_.states; }

  // Lanes beyond the last state repeat it, and are not written.
  Floats read(const float* states, int part) const {
    const int first = first_ + part * kLanes;
    if (first + kLanes <= block_.states) return load<Floats>(states + first);
    Floats lanes;
    for (int lane = 0; lane < kLanes; ++lane) lanes[lane] = states[std::min(first + lane, block_.states - 1)];
    return lanes;
  }

  void write(Floats lanes, int part, float* states) const {
    const int first = first_ + part * kLanes;
    if (first + kLanes <= block_.states) return void(std::memcpy(states + first, &lanes, sizeof lanes));
    for (int state = first; state < block_.states; ++state) states[state] = lanes[state - first];
  }

  const SpinBlock& block_;
  const int first_, per_color_;
  Site* const spins_;
  Floats beta_[kParts], changes_[kParts] = {};  // of the energy
};

template <int kComponents, bool kMatrices>
void sweep(const SpinBlock& block, int first, int turns, const float* spins, float* result, float* changes) {
  Task<kComponents, kMatrices> task(block, first, spins);
  for (int turn = 0; turn <= turns; ++turn) task.update(turn);
  task.write(result, changes);
}

}  // namespace

void sweep_spins(const SpinBlock* block, int turns, const float* spins, float* result, float* changes, const Helpers* helpers) {
  const auto run = block->components == 1 ? sweep<1, false> : block->has_matrices ? sweep<3, true> : sweep<3, false>;
  run_each((block->states + kStates - 1) / kStates, helpers,
           [&](int task) { run(*block, task * kStates, turns, spins, result, changes); });
}
