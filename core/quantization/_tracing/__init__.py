"""Runs a model's own code with rounded weights, by interpreting the jaxprs that it makes.

A weight is not given to the model as an array. The reader follows it as a view of its parameter,
through transposes, slices and loops, to its products, and multiplies its codes there. The first
call shows which of its axes are inputs, and the plan keeps the rounding that this calls for.

A call is

    traced      whole, into one jaxpr: a function always, and a module's method under `jax.jit`;
    eager       operation by operation: a method outside `jax.jit`, and a function whose Python
                needs values, after its tracing has failed;
    restarted   with its side effects undone: if an eager call meets a custom derivative under a
                transform, if its later operations call for another rounding than its earlier ones,
                if it shows a LoRA adapter, or if a method changes weights.

Calls:

    traced              one call of a function: `init`, `apply`, `deploy` and `deployed`
    call                one call of a module's method, or an eager one of a function
    eager               hands single operations on weights to that call
    recording           writes down an eager call, for the search for routers and adapters
    compiled            keeps a jitted function compiled within an eager call
    arguments           parts arrays from flags and names
    effects, objects    carry a call's side effects over to the caller's objects

Following weights:

    program             a traced function with the names of its parameters
    reader              the interpreter, with its rules for operations and control flow
    views, operands     what stands for a weight between its parameter and its product
    forwarding          finds the weights that calls and loops only hand on
    custom_derivatives  gradients of clips and inputs inside functions with rules of their own
    forward_rules       runs the forward pass of such a function once
    shards              weights that enter a `shard_map`
    all_gathers         weights that are gathered from their shards
    sharding            explicit shardings of codes and results
    float_weights       a float weight that travels beside its codes, for `layer_slices`
    layer_slices        quantizes a layer inside the scan or checkpoint that uses it
    survey              what the reader has seen of each weight

Deciding:

    plan                the decisions for a model, by weight
    recipes             how a policy rounds a weight with given uses
    candidates          tells weights and embeddings from other parameters, by their uses
    constants           tells masks, sines and filters from weights, by their values
    tensor_parallelism  the decision for a whole weight, from that for its shards
    editions            the rules and defaults in which releases differ
    zeros               recognizes the zeros that a rotation must not fill
    structure           warns of other weights that the rotation spoils
    routers             finds the routers of experts, in programs that have `selections`
    router_search       follows the flow of data for it
    closures            warns of weights that are no parameters

LoRA:

    lora_search         finds adapters in the equations that the reader sees
    lora_dropout        recognizes dropout for that search
    lora_branches       finds the adapters that the search misses, by the flow of data
    lora_plan           keeps a model's adapters, and names those that are not merged
    lora                merges them
    lora_packed         refuses the calls that merged weights cannot serve

Rounding and multiplying:

    layouts             a parameter as a stack of matrices
    trainable           floats with their rounding
    rotation, weights   round them, with and without a rotation
    stored              codes, with their products and their values
    activations         the sites, quantizers and clips of inputs
    products            dot products and ragged products, as rows times matrices

Convolutions:

    convolution_methods   chooses how a packed kernel is convolved
    convolution_products  restates a convolution as rows times matrices
    convolutions          convolves a packed kernel in integers

The reader has a second job, speed on CPUs. With a `Planner`, it applies `cpu_rewrites`.

Terms, beyond those of `quantization`:

    view      a rearranged or sliced parameter, as indices into its flattened elements: `start`,
              plus static `offsets` for each axis, plus picks
    pick      a dynamic index of a view, such as the layer of a scan, the tokens of a lookup or the
              position of a device
    tracked   represented by a `WeightView` (a weight's name and view) or a `Concatenation` of
              these, instead of an array
    floats    a view's float values; None if the weight is quantized
    like      an abstract value (shape, dtype and sharding) that an array must match
    use       one place where a jaxpr reads a weight; `Use.axes` is set only for a matmul or
              convolution, and names its stack, input and output axes
    product   a matmul, ragged matmul or convolution
    rounding  of a product, the pair (input quantizer, its clips); to round is to quantize
    numbers   `Stored.numbers`, a dequantized copy that carries a packed weight's gradients in
              training
    group     32 consecutive inputs (`GROUP`); the input axis is padded to whole groups
    balance   to rescale, before the rotation, the inputs whose weights are tiny
    program   a function traced to a jaxpr, whose first arguments are the named parameters
    notes     the pytree in which the callback `watch` accumulates what it sees at each use
    survey    the record, from an abstract evaluation of a jaxpr, of how it uses each parameter
    chooses   `chooses_weights` marks a quantizer that skips all but large matrices and embedding
              tables, and learns no clips
    buffer    a parameter that is a constant, such as a mask or a sinusoidal table
    router    the small matrix whose scores choose the experts of a mixture of experts
    adapter   a LoRA update s A B of a base weight W; its factors are A (`down`) and B (`up`), and
              merging replaces W by W + s A B

A reference is a plain JAX implementation that is marked as equivalent to a kernel or to a custom
derivative.
"""
