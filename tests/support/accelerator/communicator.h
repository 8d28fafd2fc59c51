// A communicator of the simulated NCCL: Unix sockets between its ranks, used by kernels.
#pragma once

#include <poll.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <torch/csrc/distributed/c10d/Store.hpp>

#include "streams.h"

namespace sim {

// SIM_FABRIC: "network" reports a lost peer as an error, which NVLink (the default) does not;
// "down" never connects; "silent" connects and then carries nothing; "corrupt" flips a bit of each message.
inline bool fabric_is(const char* state) { return c10::utils::get_env("SIM_FABRIC") == state; }
inline std::atomic<int> live_communicators{0};
constexpr size_t kCommunicatorBytes = 128 << 20;

struct Transfer {
  bool sends;
  int peer;
  at::Tensor data;
};

class Communicator {
 public:
  // Blocks until all `peers` have arrived. Nothing interrupts that.
  Communicator(c10d::Store& store, const std::string& key, int rank, const std::vector<int>& peers, c10::Device device, int priority)
      : stream(Guard().getNewStream(device, priority)) {
    while (fabric_is("down")) std::this_thread::sleep_for(1s);
    TORCH_CHECK_WITH(DistBackendError, free_bytes() >= kCommunicatorBytes, "NCCL error: unhandled cuda error\nCuda failure 2 'out of memory'");
    store.set(c10::str(key, "/", rank), c10::utils::get_env("NODE_NAME").value_or("") + ".");
    for (int peer : peers) nodes.push_back(store.get_to_str(c10::str(key, "/", peer)));
    if (rank == peers[0]) store.set(key, std::to_string(c10::detail::getNonDeterministicRandom()));
    const auto id = store.get_to_str(key);
    auto call = [&](auto function, int socket, int owner) {
      sockaddr_un address{AF_UNIX};
      c10::str("sim-", id, "-", owner).copy(address.sun_path + 1, sizeof address.sun_path - 1);
      return function(socket, reinterpret_cast<sockaddr*>(&address), sizeof address) == 0;
    };
    const int listener = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    TORCH_CHECK(call(::bind, listener, rank) && listen(listener, SOMAXCONN) == 0);
    for (int peer : peers) {
      const int to = sockets_[{true, peer}] = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
      while (!call(::connect, to, peer)) std::this_thread::sleep_for(2ms);
      send(to, &rank, sizeof rank, MSG_NOSIGNAL);
    }
    while (sockets_.size() < 2 * peers.size()) {
      int peer, from = accept4(listener, nullptr, nullptr, SOCK_CLOEXEC);
      if (recv(from, &peer, sizeof peer, MSG_WAITALL) == sizeof peer) sockets_[{false, peer}] = from;
    }
    close(listener);
    live_communicators++;
    communicator_bytes += kCommunicatorBytes;
  }

  ~Communicator() {
    abort();
    for (auto [_, socket] : sockets_) close(socket);
  }

  void abort() {
    if (!aborted.exchange(true)) live_communicators--, communicator_bytes -= kCommunicatorBytes;
  }

  // Runs the transfers side by side. Returns false once it is aborted; with a dead peer, not before.
  bool exchange(const std::vector<Transfer>& transfers) {
    // A receiver first announces its size, so a send ends only if its receive is running.
    std::vector<uint64_t> sizes(transfers.size());
    std::map<int, std::deque<Message>> pending;
    for (size_t index = 0; index < transfers.size(); index++) {
      const auto& [sends, peer, data] = transfers[index];
      auto& messages = pending[sockets_.at({sends, peer})];
      sizes[index] = data.nbytes();
      messages.push_back({!sends, reinterpret_cast<char*>(&sizes[index]), sizeof sizes[index]});
      if (data.numel()) messages.push_back({sends, static_cast<char*>(data.data_ptr()), data.nbytes()});
    }
    while (!pending.empty() && !aborted) {
      std::vector<pollfd> waiting;
      if (!stuck_) std::erase_if(pending, [&](auto& entry) { return advance(entry.first, pending[entry.first], waiting); });
      if (!pending.empty()) poll(waiting.data(), waiting.size(), 5);
    }
    for (size_t index = 0; index < transfers.size() && !aborted; index++) {
      const auto& [sends, peer, data] = transfers[index];
      TORCH_CHECK(sizes[index] == data.nbytes(), "rank ", peer, " is in another collective");
      if (corrupts_ && !sends && data.numel()) *static_cast<char*>(data.data_ptr()) ^= 16;
    }
    return !aborted;
  }

  const c10::Stream stream;
  std::vector<std::string> nodes;  // of its ranks
  std::atomic<bool> aborted{false}, remote_error{false};
  std::optional<Event> last;  // a communicator runs its kernels in order, on whatever streams

 private:
  struct Message {
    bool writes;
    char* data;
    size_t left;
  };

  // Returns whether all of the socket's messages are through.
  bool advance(int socket, std::deque<Message>& messages, std::vector<pollfd>& waiting) {
    while (!messages.empty()) {
      auto& [writes, data, left] = messages.front();
      const auto count = writes ? send(socket, data, left, MSG_DONTWAIT | MSG_NOSIGNAL) : recv(socket, data, left, MSG_DONTWAIT);
      if (count < 0 && errno == EAGAIN) {
        waiting.push_back({socket, short(writes ? POLLOUT : POLLIN)});
        return false;
      }
      if (count <= 0) {
        remote_error = reports_errors_;
        return false;
      }
      data += count;
      if (!(left -= count)) messages.pop_front();
    }
    return true;
  }

  const bool reports_errors_ = fabric_is("network"), corrupts_ = fabric_is("corrupt"), stuck_ = fabric_is("silent");
  std::map<std::pair<bool, int>, int> sockets_;  // by (sends, peer)
};

}  // namespace sim
