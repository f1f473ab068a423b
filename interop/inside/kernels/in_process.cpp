// The copy kernel of LMCache's in-process connectors, as a function for ctypes.
#include "cuda_on_cpu.h"
#include "kv_transfer_types.h"

constexpr int MAX_FUSED_TRANSFER_CHUNKS = 16;

#include "excerpt.inc"

extern "C" const char* transfer(void* chunk, void* layers, void* slots, const int64_t* chunk_shape, int element_bytes, int total_slots,
                                int direction, int format, int block_size, int head_size, int skipped_tokens, int64_t block_stride) {
  torch::Tensor tensor{chunk, chunk_shape, element_bytes};
  return error_of([&] {
    multi_layer_kv_transfer(tensor, {layers}, {slots}, {}, total_slots, TransferDirection(direction), EngineKVFormat(format), block_size,
                            head_size, skipped_tokens, block_stride);
  });
}
