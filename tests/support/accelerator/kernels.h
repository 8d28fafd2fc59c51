// Every operator of the simulated accelerator: torch's CPU kernel, queued on the current stream.
#pragma once

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/ops/randn.h>
#include <torch/library.h>

#include <set>

#include "driver.h"
#include "streams.h"

namespace sim {

using at::Tensor;
using torch::jit::Stack;
constexpr c10::DispatchKeySet kKeys(c10::DispatchKey::PrivateUse1), kCpuKeys(c10::DispatchKey::CPU);

// A seed and an offset, which advances on the host when a kernel is queued.
struct Generator final : c10::GeneratorImpl {
  explicit Generator(c10::DeviceIndex index) : GeneratorImpl({kType, index}, kKeys) {}

  at::Generator for_kernel() { return at::detail::createCPUGenerator(c10::twang_mix64(c10::twang_mix64(state[0]) + (state[1] += 4))); }
  void set_current_seed(uint64_t seed) override { state = {seed, 0}; }
  uint64_t current_seed() const override { return state[0]; }
  void set_offset(uint64_t offset) override { state[1] = offset; }
  uint64_t get_offset() const override { return state[1]; }
  uint64_t seed() override { return state[0] = c10::detail::getNonDeterministicRandom(); }
  void set_state(const c10::TensorImpl& bytes) override {
    at::detail::check_rng_state(bytes);
    TORCH_CHECK(bytes.numel() == sizeof state, "RNG state is wrong size");
    std::memcpy(&state, bytes.data(), sizeof state);
  }
  c10::intrusive_ptr<c10::TensorImpl> get_state() const override {
    auto bytes = at::detail::empty_cpu({sizeof state}, at::kByte);
    std::memcpy(bytes.data_ptr(), &state, sizeof state);
    return bytes.getIntrusivePtr();
  }
  Generator* clone_impl() const override {
    auto* copy = new Generator(device_.index());
    copy->state = state;
    return copy;
  }

  std::array<uint64_t, 2> state{c10::default_rng_seed_val, 0};
};

struct Hooks final : at::PrivateUse1HooksInterface {
  Hooks() {
    for (int index = 0; index < kDevices; index++) generators.push_back(getNewGenerator(index));
  }

  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return visible_count; }
  bool hasPrimaryContext(c10::DeviceIndex index) const override { return contexts >> index & 1; }
  c10::DeviceIndex deviceCount() const override { return visible_count; }
  c10::DeviceIndex getCurrentDevice() const override { return current_device; }
  const at::Generator& getDefaultGenerator(c10::DeviceIndex index) const override { return generators[resolve(index)]; }
  at::Generator getNewGenerator(c10::DeviceIndex index) const override { return at::make_generator<Generator>(index); }
  bool isPinnedPtr(const void* data) const override { return is_pinned(data); }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned_memory; }
  void resizePrivateUse1Bytes(const c10::Storage& storage, size_t bytes) const override {
    const c10::DeviceGuard guard(storage.device());
    auto block = [&] { return *storage.data_ptr().cast_context<Block>(release_block); };
    const size_t kept = std::min(bytes, storage.nbytes());
    const Block before = kept ? block() : Block();
    storage.set_data_ptr_noswap(device_memory.allocate(bytes));
    storage.set_nbytes(bytes);
    if (kept) current_queue(storage.device()).launch([=, after = block()] { std::memcpy(after.get(), before.get(), kept); });
  }

  std::vector<at::Generator> generators;
};

inline Hooks& hooks = *new Hooks;

inline Tensor empty(c10::IntArrayRef sizes, std::optional<c10::ScalarType> dtype, std::optional<c10::Layout>,
                    std::optional<c10::Device> device, std::optional<bool>, std::optional<c10::MemoryFormat> format) {
  const c10::DeviceGuard guard(*device);
  return at::detail::empty_generic(sizes, &device_memory, kKeys, c10::dtype_or_default(dtype), format);
}

inline Tensor empty_strided(c10::IntArrayRef sizes, c10::IntArrayRef strides, std::optional<c10::ScalarType> dtype,
                            std::optional<c10::Layout>, std::optional<c10::Device> device, std::optional<bool>) {
  const c10::DeviceGuard guard(*device);
  return at::detail::empty_strided_generic(sizes, strides, &device_memory, kKeys, c10::dtype_or_default(dtype));
}

inline const Tensor& resize(const Tensor& self, c10::IntArrayRef sizes, std::optional<c10::MemoryFormat>) {
  if (self.sizes() == sizes) return self;
  self.unsafeGetTensorImpl()->set_sizes_contiguous(sizes);
  const size_t bytes = (self.storage_offset() + self.numel()) * self.itemsize();
  if (bytes > self.storage().nbytes()) hooks.resizePrivateUse1Bytes(self.storage(), bytes);
  return self;
}

// Only pinned memory is read and written later than the call.
inline Tensor copy(const Tensor& from, const Tensor& to, bool non_blocking) {
  if (!to.numel()) return to;
  PlainDispatch plain;
  Queue& queue = current_queue((to.is_cpu() ? from : to).device());
  auto pageable = [](const Tensor& tensor) { return tensor.is_cpu() && !is_pinned(tensor.storage().data()); };
  const bool between_devices = !from.is_cpu() && !to.is_cpu() && from.device() != to.device();
  if (between_devices) current_queue(from.device()).synchronize();
  const Tensor source = pageable(from) ? on_host(from).clone() : on_host(from);
  const bool is_registered = to.is_cpu() && registered_memory.contains(to.data_ptr());
  launch_gate_of_copy(queue, from.data_ptr());
  queue.launch([source = source.expand(to.sizes()), target = on_host(to), is_registered] {
    TORCH_CHECK(!is_registered || !target.numel() || registered_memory.contains(target.data_ptr()), "a copy's memory was unregistered");
    target.copy_(source);
  });
  if (pageable(to) || between_devices || (!non_blocking && from.device() != to.device())) queue.synchronize();
  return to;
}

// Applies `change` to the tensors in an operator's argument or result.
inline c10::IValue map_tensors(const c10::IValue& value, const std::function<Tensor(const Tensor&)>& change) {
  if (value.isTensor()) return value.toTensor().defined() ? change(value.toTensor()) : Tensor();
  if (!value.isList()) return value;
  c10::impl::GenericList list(value.toList().elementType());
  for (const auto& item : value.toListRef()) list.push_back(map_tensors(item, change));
  return list;
}

inline std::vector<Tensor> tensors_in(const Stack& values) {
  std::vector<Tensor> found;
  for (const auto& value : values) map_tensors(value, [&](const Tensor& tensor) { return found.emplace_back(tensor); });
  return found;
}

inline c10::Device common_device(const c10::FunctionSchema& schema, const Stack& arguments) {
  std::optional<c10::Device> device;
  for (const auto& argument : arguments) {
    if (argument.isOptionalTensorList()) continue;  // indices may be on the host
    for (const auto& tensor : tensors_in({argument})) {
      if (tensor.is_cpu() && !tensor.dim()) continue;
      TORCH_CHECK(device.value_or(tensor.device()) == tensor.device(),
                  "Expected all tensors to be on the same device, but found at least two devices, ", *device, " and ",
                  tensor.device(), "! (in ", schema.name(), ")");
      device = tensor.device();
    }
  }
  TORCH_CHECK(!device || !device->is_cpu(), "indices should be either on cpu or on the same device as the indexed tensor (cpu)");
  return device.value_or(c10::Device(kType, current_device));
}

// The arguments for the CPU kernel. `zeros`: of the same shapes only, to learn those of the results.
inline Stack host_arguments(const c10::FunctionSchema& schema, const Stack& arguments, c10::Device device, bool zeros) {
  Stack host;
  for (const auto& declared : schema.arguments()) {
    const auto& given = arguments[host.size()];
    if (declared.name() == "generator") {
      const auto generator = given.isNone() ? hooks.getDefaultGenerator(device.index()) : given.toGenerator();
      TORCH_CHECK(generator.device().type() == kType, "Expected a 'sim' device type for generator but found 'cpu'");
      host.emplace_back(zeros ? at::detail::createCPUGenerator() : generator.get<Generator>()->for_kernel());
    } else if (given.isDevice()) {
      host.emplace_back(c10::Device(c10::kCPU));
    } else {
      host.push_back(map_tensors(given, [&](const Tensor& tensor) {
        if (declared.is_out() && !schema.returns().empty()) return at::empty(tensor.sizes(), tensor.scalar_type());
        if (!tensor.is_cpu()) return zeros ? at::zeros_like(on_host(tensor)) : on_host(tensor);
        Tensor value = on_host(tensor).clone();
        if (tensor.unsafeGetTensorImpl()->is_wrapped_number()) value.unsafeGetTensorImpl()->set_wrapped_number(true);
        return value;
      }));
    }
  }
  return host;
}

inline Stack run_on_host(const c10::OperatorHandle& op, Stack stack) {
  static struct : c10::WarningHandler {
    void process(const c10::Warning&) override {}
  } silent;  // some `out=` kernels, such as mse_loss, warn when they resize their own result
  const c10::WarningUtils::WarningHandlerGuard quiet(&silent);
  op.redispatchBoxed(kCpuKeys, &stack);
  return stack;
}

// Results of the right shapes; none if the host needs the data to know them, as for `item` and `nonzero`.
inline std::optional<Stack> predict(const c10::OperatorHandle& op, const Stack& arguments, c10::Device device) {
  if (op.hasTag(at::Tag::dynamic_output_shape) || op.hasTag(at::Tag::data_dependent_output)) return {};
  try {
    return run_on_host(op, host_arguments(op.schema(), arguments, device, true));
  } catch (const c10::Error&) {
    return {};
  }
}

// These add with atomics on a GPU, in an order that varies. Softmax stands for attention's fused backward pass.
inline bool is_noisy(const c10::FunctionSchema& schema) {
  static const std::set<std::string> names{"aten::embedding_dense_backward", "aten::_softmax_backward_data",
                                           "aten::index_add", "aten::scatter_add"};
  return !at::globalContext().deterministicAlgorithms() && names.count(schema.name());
}

inline void add_rounding_noise(const Tensor& result) {
  if (result.scalar_type() != at::kFloat) return;
  const auto generator = at::detail::createCPUGenerator(c10::detail::getNonDeterministicRandom());
  result.mul_(at::randn(result.sizes(), generator).mul_(1e-7).add_(1));
}

inline void launch(const c10::OperatorHandle& op, Stack* stack) {
  const auto& schema = op.schema();
  const auto* alias = schema.returns().empty() ? nullptr : schema.returns()[0].alias_info();
  if ((alias && !alias->isWrite()) || schema.name() == "aten::set_" || schema.name() == "aten::is_set_to")
    return op.redispatchBoxed(kCpuKeys, stack);  // these touch no data
  raise_last_error();
  const Stack arguments = torch::jit::pop(*stack, schema.arguments().size());
  const auto device = common_device(schema, arguments);
  PlainDispatch plain;
  Queue& queue = current_queue(device);
  std::function<Stack()> compute = [op, host = host_arguments(schema, arguments, device, false)] { return run_on_host(op, host); };
  if (schema.returns().empty() || (alias && !schema.arguments().back().is_out())) {  // in place
    queue.launch(compute);
    if (alias) stack->push_back(arguments[0]);
    return;
  }
  auto shapes = predict(op, arguments, device);
  if (!shapes) {
    queue.synchronize();
    compute = [known = shapes.emplace(compute())] { return known; };
  }
  std::vector<Tensor> targets;
  for (size_t index = 0; index < shapes->size(); index++) {
    stack->push_back(map_tensors((*shapes)[index], [&](const Tensor& like) {
      Tensor result = alias ? sim::resize(arguments[arguments.size() - shapes->size() + index].toTensor(), like.sizes(), {})
                            : sim::empty_strided(like.sizes(), like.strides(), like.scalar_type(), {}, device, {});
      targets.push_back(on_host(result));
      return result;
    }));
  }
  if (targets.empty()) return;
  queue.launch([=, noisy = is_noisy(schema)] {
    const auto results = tensors_in(compute());
    if (noisy) add_rounding_noise(results[0]);
    for (size_t index = 0; index < targets.size(); index++) targets[index].copy_(results[index]);
  });
}

TORCH_LIBRARY_IMPL(_, PrivateUse1, library) { library.fallback(torch::CppFunction::makeFromBoxedFunction<&launch>()); }
TORCH_LIBRARY_IMPL(_, AutocastPrivateUse1, library) { library.fallback(torch::CppFunction::makeFallthrough()); }
TORCH_LIBRARY_IMPL(aten, PrivateUse1, library) {
  library.impl("empty.memory_format", sim::empty);
  library.impl("empty_strided", sim::empty_strided);
  library.impl("resize_", resize);
  library.impl("_copy_from", sim::copy);
  library.impl("native_dropout", at::native::native_dropout_cpu);  // made of other operators, so it uses our generator
  library.impl("record_stream", [](Tensor&, c10::Stream) {});
  library.impl("_has_compatible_shallow_copy_type", [](const Tensor& self, const Tensor& from) { return !self.is_meta() && !from.is_meta(); });
}

}  // namespace sim
