// XLA's FFI handler of the sweep of a magnetic crystal; a part of calls.cpp.  For the arrays see spins.h.

static ffi::Error RunSweep(ffi::ThreadPool pool, ffi::BufferR3<ffi::F32> spins, ffi::BufferR2<ffi::S32> neighbors,
                           ffi::BufferR3<ffi::F32> exchange, Numbers anisotropy, Numbers cubic, Numbers cubic_axes,
                           ffi::BufferR2<ffi::S32> partners, Numbers biquadratic, Numbers outer, Numbers beta,
                           ffi::Buffer<ffi::U32> seed, Result result, Result changes, int32_t turns) {
  const size_t sites = spins.dimensions()[0], components = spins.dimensions()[1], states = spins.dimensions()[2];
  const size_t colors = exchange.dimensions()[0], bonds = exchange.dimensions()[1], numbers = exchange.dimensions()[2];
  const size_t others = partners.dimensions()[1];
  const auto fits = [](size_t size) { return 0 < size && size < 1 << 30; };
  const auto is_none_or = [](const Numbers& array, size_t count) { return !array.element_count() || array.element_count() == count; };
  const auto are_sites = [&](const ffi::BufferR2<ffi::S32>& places, size_t each) {
    uint32_t last = 0;
    for (size_t i = 0, count = places.element_count(); i < count; ++i) last = std::max(last, uint32_t(places.typed_data()[i]));
    return places.element_count() == sites * each && last < sites;
  };
  if (!fits(sites) || !fits(states) || !fits(colors) || !fits(bonds) || !fits(others + 1) || sites % colors ||
      !(components == 1 ? numbers == 1 : components == 3 && (numbers == 3 || numbers == 9)) || !are_sites(neighbors, bonds) ||
      !are_sites(partners, others) || biquadratic.element_count() != colors * others || !is_none_or(anisotropy, 9 * colors) ||
      !is_none_or(cubic, colors) || cubic_axes.element_count() != 9 * cubic.element_count() ||
      !is_none_or(outer, spins.element_count()) || beta.element_count() != states || seed.element_count() != 2 ||
      result->element_count() != spins.element_count() || changes->element_count() != states)
    return ffi::Error::InvalidArgument("the tables of a block of spins do not fit each other");

  const SpinBlock block{int(colors),           int(sites),         int(components), int(states),
                        int(bonds),            int(others),        numbers == 9,    neighbors.typed_data(),
                        exchange.typed_data(), given(anisotropy),  given(cubic),    given(cubic_axes),
                        partners.typed_data(), given(biquadratic), given(outer),    beta.typed_data(),
                        seed.typed_data()};
  const Helpers helpers = helpers_of(pool);
  spin_sweep(&block, turns, spins.typed_data(), result->typed_data(), changes->typed_data(), &helpers);
  return ffi::Error::Success();
}

XLA_FFI_DEFINE_HANDLER_SYMBOL(run_sweep, RunSweep,
                              ffi::Ffi::Bind()
                                  .Ctx<ffi::ThreadPool>()
                                  .Arg<ffi::BufferR3<ffi::F32>>()
                                  .Arg<ffi::BufferR2<ffi::S32>>()
                                  .Arg<ffi::BufferR3<ffi::F32>>()
                                  .Arg<Numbers>()
                                  .Arg<Numbers>()
                                  .Arg<Numbers>()
                                  .Arg<ffi::BufferR2<ffi::S32>>()
                                  .Arg<Numbers>()
                                  .Arg<Numbers>()
                                  .Arg<Numbers>()
                                  .Arg<ffi::Buffer<ffi::U32>>()
                                  .Ret<Numbers>()
                                  .Ret<Numbers>()
                                  .Attr<int32_t>("turns"));
