// What torch leaves to CUDA's runtime and driver: registered host memory, and events of a whole context.
#pragma once

#include <map>

#include "streams.h"

namespace sim {

constexpr int kInvalidValue = 1, kOutOfMemory = 2, kAlreadyRegistered = 712, kNotRegistered = 713, kNotSupported = 801;

// A failed call of the runtime leaves its error in the thread, whose next launch raises it.
inline thread_local int last_error = 0;
inline void raise_last_error() {
  const int error = std::exchange(last_error, 0);
  TORCH_CHECK(!error, "sim error: an earlier call has failed with ", error);
}

// Host memory that the program has pinned itself.
class Registered {
 public:
  int add(uintptr_t start, size_t bytes) {
    if (c10::utils::get_env("SIM_PINNING") == "fail") return last_error = kOutOfMemory;
    if (contains(reinterpret_cast<void*>(start))) return last_error = kAlreadyRegistered;
    std::lock_guard lock(mutex_);
    contexts |= 1u << current_device;
    sizes_[start] = bytes;
    return 0;
  }

  int remove(uintptr_t start) {
    std::lock_guard lock(mutex_);
    return sizes_.erase(start) ? 0 : last_error = kNotRegistered;
  }

  bool contains(const void* data) {
    std::lock_guard lock(mutex_);
    const auto address = reinterpret_cast<uintptr_t>(data);
    auto after = sizes_.upper_bound(address);
    return after != sizes_.begin() && address < std::prev(after)->first + std::prev(after)->second;
  }

 private:
  std::mutex mutex_;
  std::map<uintptr_t, size_t> sizes_;
};

inline Registered& registered_memory = *new Registered;
inline bool is_pinned(const void* data) { return pinned_memory.owns(data) || registered_memory.contains(data); }

// For tests of the order of events: a kernel that runs until the host opens it.
struct Gate {
  // A host that waits for the stream would never do so. The gate then gives way, and `open` says so.
  void pass() {
    std::unique_lock lock(mutex);
    if (!opened.wait_for(lock, patience, [&] { return is_open; })) is_open = true;
  }

  bool open() {
    std::lock_guard lock(mutex);
    opened.notify_all();
    return !std::exchange(is_open, true);
  }

  std::chrono::duration<double> patience;
  std::mutex mutex;
  std::condition_variable opened;
  bool is_open = false;
};

// By the address of a tensor: the gate before the next copy from it.
inline std::mutex gates_mutex;
inline std::map<const void*, std::shared_ptr<Gate>> gates_of_copies;

inline void launch_gate_of_copy(Queue& queue, const void* source) {
  std::lock_guard lock(gates_mutex);
  if (auto found = gates_of_copies.extract(source)) queue.launch([gate = found.mapped()] { gate->pass(); });
}

inline bool is_old_driver() { return c10::utils::get_env("SIM_DRIVER") == "old"; }

}  // namespace sim

// The extension has the name of the driver's library, so `ctypes` finds these. A context is its device plus one.
#define SIM_EXPORT extern "C" __attribute__((visibility("default")))

SIM_EXPORT int cuCtxGetCurrent(uintptr_t* context) {
  *context = sim::current_device + 1;
  return 0;
}

SIM_EXPORT int cuCtxRecordEvent(uintptr_t context, sim::Event* event) {
  if (sim::is_old_driver()) return sim::kNotSupported;
  if (!context || !event) return sim::kInvalidValue;
  event->others.clear();
  for (sim::Queue* queue : sim::queues[context - 1])
    if (queue) event->others.emplace_back(*queue);
  return 0;
}

SIM_EXPORT int cuCtxWaitEvent(uintptr_t context, sim::Event* event) {
  if (sim::is_old_driver()) return sim::kNotSupported;
  if (!context || !event) return sim::kInvalidValue;
  std::lock_guard lock(sim::queues_mutex);
  auto& awaited = sim::awaited_by_context[context - 1];
  std::erase_if(awaited, [](const sim::Event& earlier) { return earlier.query(); });
  awaited.push_back(*event);
  for (sim::Queue* queue : sim::queues[context - 1])
    if (queue) event->block(*queue);
  return 0;
}
