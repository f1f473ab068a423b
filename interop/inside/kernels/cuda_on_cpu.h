// As much of CUDA and PyTorch as LMCache's copy kernels need to compile for a CPU.
//
// A launch becomes a loop over its blocks and threads. That is exact, because the threads of these kernels never communicate.
#pragma once

#include <algorithm>
#include <cstdint>
#include <sstream>
#include <stdexcept>
#include <string>
#include <tuple>
#include <vector>

#define __host__
#define __device__
#define __global__
#define __grid_constant__
#define __forceinline__ inline
#define C10_CUDA_KERNEL_LAUNCH_CHECK()
#define TORCH_CHECK(condition, ...) \
  if (!(condition)) throw std::runtime_error(concatenate(__VA_ARGS__))

template <class... Parts>
std::string concatenate(const Parts&... parts) {
  std::ostringstream text;
  (text << ... << parts);
  return text.str();
}

struct dim3 {
  int x, y, z;
  dim3(int x = 1, int y = 1, int z = 1) : x(x), y(y), z(z) {}
};

struct Index {
  int x, y, z;
};

static thread_local Index blockIdx, threadIdx, blockDim;

template <class... Arguments>
struct Call {
  dim3 grid, block;
  std::tuple<Arguments...> arguments;
};

// real_vllm/kernels.py rewrites kernel<<<grid, block, ...>>>(arguments) as kernel % Launch{grid, block}(arguments).
struct Launch {
  dim3 grid, block;

  template <class... Arguments>
  Call<Arguments...> operator()(Arguments... arguments) {
    return {grid, block, {arguments...}};
  }
};

template <class Body>
void for_each(Index& index, dim3 size, Body body) {
  for (index.z = 0; index.z < size.z; index.z++)
    for (index.y = 0; index.y < size.y; index.y++)
      for (index.x = 0; index.x < size.x; index.x++) body();
}

template <class... Parameters, class... Arguments>
void operator%(void (*kernel)(Parameters...), Call<Arguments...> call) {
  const dim3 grid = call.grid, block = call.block;
  const bool is_empty = std::min({grid.x, grid.y, grid.z, block.x, block.y, block.z}) < 1;
  const bool is_too_large = std::max(grid.y, grid.z) > 65535 || block.x * block.y * block.z > 1024;
  TORCH_CHECK(!is_empty && !is_too_large, "CUDA error: invalid configuration argument");
  blockDim = {block.x, block.y, block.z};
  for_each(blockIdx, grid, [&] { for_each(threadIdx, block, [&] { std::apply(kernel, call.arguments); }); });
}

namespace torch {

struct Device {
  bool is_cuda() const { return true; }
  bool is_cpu() const { return false; }
};

struct Tensor {
  void* data;
  const int64_t* sizes;
  int element_bytes;

  template <class T = void>
  T* data_ptr() const {
    return static_cast<T*>(data);
  }
  int64_t size(int dimension) const { return sizes[dimension]; }
  int element_size() const { return element_bytes; }
  Device device() const { return {}; }
};

}  // namespace torch

using cudaStream_t = int;
constexpr int cudaSuccess = 0;
inline int cudaHostGetDevicePointer(void**, void*, int) { return 1; }

namespace at::cuda {

struct OptionalCUDAGuard {
  OptionalCUDAGuard(torch::Device) {}
};

inline cudaStream_t getCurrentCUDAStream() { return 0; }

}  // namespace at::cuda

// Runs a function, and returns the text of its exception, or null.
template <class Function>
const char* error_of(Function function) {
  static thread_local std::string text;
  try {
    function();
    return nullptr;
  } catch (const std::exception& error) {
    text = error.what();
    return text.c_str();
  }
}
