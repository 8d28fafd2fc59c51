// Devices, memory, streams and events of the simulated accelerator. README.md has the source of each behaviour.
#pragma once

#include <ATen/ATen.h>
#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <c10/util/env.h>

#include <algorithm>
#include <condition_variable>
#include <deque>
#include <thread>

namespace sim {

using namespace std::chrono_literals;
constexpr auto kType = c10::DeviceType::PrivateUse1;
constexpr int kDevices = 8;
constexpr int kPoolStreams = 32;
// Work that nobody waits for stays queued this long, so that a missing wait reads stale data.
constexpr auto kLaunchDelay = 5ms;

inline std::atomic<int> visible_count{kDevices};
inline std::atomic<unsigned> contexts{0};  // a bit for each device that this process has used
// The allocator's cache never shrinks by itself, and communicators lie outside it.
inline std::atomic<size_t> allocated_bytes{0}, peak_bytes{0}, reserved_bytes{0}, communicator_bytes{0};
inline std::atomic<int> host_waits{0};       // calls that have waited for a stream or a device
inline std::atomic<int> waiting_threads{0};  // in such a call now
inline thread_local c10::DeviceIndex current_device = 0;
inline thread_local c10::StreamId current_streams[kDevices] = {};

inline c10::DeviceIndex resolve(c10::DeviceIndex index) {
  index = index < 0 ? current_device : index;
  TORCH_CHECK(index < visible_count, "sim error: invalid device ordinal");
  return index;
}

inline size_t free_bytes() {
  const size_t total = std::stoull(c10::utils::get_env("SIM_MEMORY_MIB").value_or("16384")) << 20;
  return total - reserved_bytes - communicator_bytes;
}

// Runs CPU kernels whatever modes the calling thread is in.
struct PlainDispatch {
  c10::impl::ForceDispatchKeyGuard keys{
      c10::default_included_set, c10::default_excluded_set | c10::autograd_dispatch_keyset_with_ADInplaceOrView};
};

// One stream. Its thread never takes the GIL, so kernels must not own tensors that Python knows.
class Queue {
 public:
  Queue() {
    std::thread([this] { serve(); }).detach();
  }

  void launch(std::function<void()> kernel) {
    std::lock_guard lock(mutex_);
    kernels_.push_back(std::move(kernel));
    if (launched_++ == finished_) wake_.notify_one();
  }

  uint64_t position() {
    std::lock_guard lock(mutex_);
    return launched_;
  }

  bool reached(uint64_t position) {
    std::lock_guard lock(mutex_);
    TORCH_CHECK(error_.empty(), "sim error: ", error_);
    return finished_ >= position;
  }

  void wait(uint64_t position) {
    std::unique_lock lock(mutex_);
    if (finished_ < position) {
      auto waiter = awaited_.insert(position);
      wake_.notify_one();
      done_.wait(lock, [&] { return finished_ >= position; });
      awaited_.erase(waiter);
    }
    TORCH_CHECK(error_.empty(), "sim error: ", error_);
  }

  void synchronize() {
    struct Waiting {
      Waiting() { host_waits++, waiting_threads++; }
      ~Waiting() { waiting_threads--; }
    } waiting;
    wait(position());
  }

 private:
  void serve() {
    PlainDispatch plain;
    std::unique_lock lock(mutex_);
    while (true) {
      wake_.wait(lock, [&] { return !kernels_.empty(); });
      wake_.wait_for(lock, kLaunchDelay, [&] { return awaited_.upper_bound(finished_) != awaited_.end(); });
      while (!kernels_.empty()) {
        auto kernel = std::move(kernels_.front());
        kernels_.pop_front();
        lock.unlock();
        std::string error;
        try {
          std::exchange(kernel, nullptr)();
        } catch (const c10::Error& raised) {
          error = raised.what_without_backtrace();
        }
        lock.lock();
        if (error_.empty()) error_ = error;
        if (awaited_.contains(++finished_)) done_.notify_all();
      }
    }
  }

  std::mutex mutex_;
  std::condition_variable wake_, done_;
  std::deque<std::function<void()>> kernels_;
  std::multiset<uint64_t> awaited_;
  uint64_t launched_ = 0, finished_ = 0;
  std::string error_;  // of the first kernel that failed; it never clears
};

struct Event {
  using Clock = std::chrono::steady_clock;

  explicit Event(Queue& on) : queue(&on), position(on.position()) {}
  bool query() const { return queue->reached(position) && std::ranges::all_of(others, &Event::query); }
  void wait() const {
    queue->wait(position);
    for (const auto& other : others) other.wait();
  }
  void block(Queue& other) const {
    if ((&other != queue || !others.empty()) && !query()) other.launch([*this] { wait(); });
  }

  Queue* queue;
  uint64_t position;
  std::vector<Event> others;                    // if it was recorded for a whole context
  std::shared_ptr<Clock::time_point> fired_at;  // if it was made with timing
};

inline std::atomic<Queue*> queues[kDevices][kPoolStreams + 1];
inline std::mutex queues_mutex;
inline std::vector<Event> awaited_by_context[kDevices];  // also by streams that have not been used yet

inline Queue& queue_of(c10::DeviceIndex device, c10::StreamId stream) {
  std::lock_guard lock(queues_mutex);
  contexts |= 1u << device;
  if (!queues[device][stream]) {
    queues[device][stream] = new Queue;
    for (const auto& event : awaited_by_context[device]) event.block(*queues[device][stream]);
  }
  return *queues[device][stream];
}

inline Queue& queue_of(c10::Stream stream) { return queue_of(stream.device_index(), stream.id()); }
inline Queue& current_queue(c10::Device device) { return queue_of(device.index(), current_streams[device.index()]); }

struct Guard final : c10::impl::DeviceGuardImplInterface {
  using Device = c10::Device;
  using Stream = c10::Stream;

  static Stream stream(Device device, c10::StreamId id) { return Stream(Stream::UNSAFE, {kType, resolve(device.index())}, id); }
  static Event* as_event(void* event) { return static_cast<Event*>(event); }

  c10::DeviceType type() const override { return kType; }
  c10::DeviceIndex deviceCount() const noexcept override { return visible_count; }
  Device getDevice() const override { return {kType, current_device}; }
  void setDevice(Device device) const override { current_device = resolve(device.index()); }
  void uncheckedSetDevice(Device device) const noexcept override { current_device = device.index(); }
  Device exchangeDevice(Device device) const override { return {kType, std::exchange(current_device, resolve(device.index()))}; }
  void synchronizeDevice(c10::DeviceIndex device) const override {
    const int before = host_waits;
    for (Queue* queue : queues[resolve(device)])
      if (queue) queue->synchronize();
    host_waits = before + 1;
  }

  Stream getStream(Device device) const override { return stream(device, current_streams[resolve(device.index())]); }
  Stream getDefaultStream(Device device) const override { return stream(device, 0); }
  Stream getStreamFromGlobalPool(Device device, bool) const override { return getNewStream(device, 0); }
  Stream getNewStream(Device device, int priority) const override {
    // Two pools, as torch has for each priority. They hand their streams out in turn, so users share them.
    static std::atomic<unsigned> next[2];
    const bool high = priority < 0;
    return stream(device, 1 + high * kPoolStreams / 2 + next[high]++ % (kPoolStreams / 2));
  }
  Stream exchangeStream(Stream next) const override {
    return stream(next.device(), std::exchange(current_streams[next.device_index()], next.id()));
  }
  bool queryStream(const Stream& on) const override { return Event(queue_of(on)).query(); }
  void synchronizeStream(const Stream& on) const override { queue_of(on).synchronize(); }

  void record(void** event, const Stream& on, c10::DeviceIndex, c10::EventFlag flag) const override {
    std::shared_ptr<Event::Clock::time_point> fired_at;
    if (flag == c10::EventFlag::BACKEND_DEFAULT) {
      fired_at = std::make_shared<Event::Clock::time_point>();
      queue_of(on).launch([fired_at] { *fired_at = Event::Clock::now(); });
    }
    delete as_event(std::exchange(*event, new Event(queue_of(on))));
    as_event(*event)->fired_at = fired_at;
  }
  double elapsedTime(void* first, void* second, c10::DeviceIndex) const override {
    return std::chrono::duration<double, std::milli>(*as_event(second)->fired_at - *as_event(first)->fired_at).count();
  }
  void destroyEvent(void* event, c10::DeviceIndex) const noexcept override { delete as_event(event); }
  bool queryEvent(void* event) const override {
    static const bool blocks = c10::utils::get_env("SIM_QUERIES") == "block";
    while (blocks && waiting_threads) std::this_thread::sleep_for(1ms);
    return !event || as_event(event)->query();
  }
  void block(void* event, const Stream& on) const override {
    if (event) as_event(event)->block(queue_of(on));
  }
  void synchronizeEvent(void* event) const override {
    host_waits++;
    if (event) as_event(event)->wait();
  }
};

// Queued kernels share the ownership of the memory that they use.
using Block = std::shared_ptr<void>;
inline void release_block(void* block) { delete static_cast<Block*>(block); }

// Device memory, or pinned host memory.
class Memory final : public c10::DeviceAllocator {
 public:
  explicit Memory(bool pinned) : pinned_(pinned) {}

  c10::DataPtr allocate(size_t bytes) override {
    contexts |= 1u << current_device;
    const c10::Device device = pinned_ ? c10::Device(c10::kCPU) : c10::Device(kType, current_device);
    std::unique_lock lock(mutex_);
    if (!pinned_) {
      TORCH_CHECK_WITH(OutOfMemoryError, allocated_bytes + bytes <= reserved_bytes + free_bytes(), "sim out of memory");
      peak_bytes = std::max<size_t>(peak_bytes, allocated_bytes += bytes);
      reserved_bytes = std::max<size_t>(reserved_bytes, allocated_bytes);
    }
    void* data = bytes ? std::memset(std::aligned_alloc(64, (bytes + 63) / 64 * 64), 0xff, bytes) : nullptr;
    live_.insert(data);
    auto free = [this, bytes](void* freed) {
      std::lock_guard lock(mutex_);
      live_.erase(freed);
      allocated_bytes -= pinned_ ? 0 : bytes;
      std::free(freed);
    };
    return {data, new Block(data, free), release_block, device};
  }

  bool owns(const void* data) {
    std::lock_guard lock(mutex_);
    return data && live_.contains(data);
  }

  void copy_data(void* to, const void* from, size_t bytes) const override { std::memcpy(to, from, bytes); }
  bool initialized() override { return contexts; }
  void emptyCache(c10::MempoolId_t) override { reserved_bytes = allocated_bytes.load(); }
  void recordStream(const c10::DataPtr&, c10::Stream) override {}
  c10::CachingDeviceAllocator::DeviceStats getDeviceStats(c10::DeviceIndex) override {
    c10::CachingDeviceAllocator::DeviceStats stats;
    stats.allocated_bytes[0].current = allocated_bytes, stats.allocated_bytes[0].peak = peak_bytes;
    stats.reserved_bytes[0].current = reserved_bytes;
    return stats;
  }
  void resetAccumulatedStats(c10::DeviceIndex) override {}
  void resetPeakStats(c10::DeviceIndex) override { peak_bytes = allocated_bytes.load(); }
  std::pair<size_t, size_t> getMemoryInfo(c10::DeviceIndex) override { return {free_bytes(), free_bytes() + reserved_bytes + communicator_bytes}; }

 private:
  const bool pinned_;
  std::mutex mutex_;
  std::unordered_set<const void*> live_;
};

inline Memory& device_memory = *new Memory(false);
inline Memory& pinned_memory = *new Memory(true);

// What a kernel sees of a tensor: a CPU tensor on the same memory.
inline at::Tensor on_host(const at::Tensor& tensor) {
  PlainDispatch plain;
  const auto options = at::TensorOptions(tensor.scalar_type());
  if (!tensor.numel()) return at::empty(tensor.sizes(), options);
  const auto& memory = tensor.storage().data_ptr();
  TORCH_CHECK(memory.get(), "sim error: an illegal memory access was encountered");
  const auto* block = memory.cast_context<Block>(release_block);
  return at::from_blob(tensor.data_ptr(), tensor.sizes(), tensor.strides(), [kept = block ? *block : Block()](void*) {}, options);
}

}  // namespace sim
