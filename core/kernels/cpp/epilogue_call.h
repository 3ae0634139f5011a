// XLA's FFI operands of an epilogue, and its handler of layer normalization; a part of calls.cpp.

// A call with an epilogue has four further operands: bias and residual, which may be empty, the factor and the activation.
// Sets the weight's epilogue to `room` if there are any.  False unless they fit the results.
template <typename Results>
static bool read_epilogue(ffi::RemainingArgs operands, Results& y, Epilogue* room, Weight* weight) {
  if (operands.size() != 4) return operands.empty();
  const auto bias = operands.get<Numbers>(0), residual = operands.get<Numbers>(1), factor = operands.get<Numbers>(2);
  const auto activation = operands.get<ffi::Buffer<ffi::S32>>(3);
  const auto has = [](const auto& array, size_t count) { return array.has_value() && array->element_count() == count; };
  if (!(has(bias, 0) || has(bias, weight->outputs)) || !(has(residual, 0) || has(residual, y->element_count())) ||
      !has(factor, 1) || !has(activation, 1))
    return false;
  const auto kind = Epilogue::Activation(*activation->typed_data());
  *room = {y->typed_data(), given(*bias), given(*residual), weight->outputs, *factor->typed_data(), kind};
  weight->epilogue = room;
  return Epilogue::kNone <= kind && kind <= Epilogue::kSilu;
}

static ffi::Error epilogue_misfit() { return ffi::Error::InvalidArgument("an epilogue does not fit the results of its product"); }

static ffi::Error RunLayerNorm(ffi::ThreadPool pool, ffi::BufferR2<ffi::F32> x, Numbers scale, Numbers bias,
                               ffi::BufferR0<ffi::F32> epsilon, Result y) {
  const size_t rows = x.dimensions()[0], width = x.dimensions()[1];
  if (!width || std::max(rows, width) >= 1 << 30 || scale.element_count() != width || bias.element_count() != width ||
      y->element_count() != x.element_count())
    return ffi::Error::InvalidArgument("the arrays of a layer normalization do not fit each other");
  const LayerNorm layer{scale.typed_data(), bias.typed_data(), int(width), *epsilon.typed_data()};
  const Helpers helpers = helpers_of(pool);
  normalization(&layer, x.typed_data(), int(rows), y->typed_data(), &helpers);
  return ffi::Error::Success();
}

XLA_FFI_DEFINE_HANDLER_SYMBOL(run_layer_norm, RunLayerNorm);
