// The copy kernel of LMCache's MP server, as a function for ctypes.
#include <cstring>

#include "cuda_on_cpu.h"
#include "kv_transfer_plan_types.h"

struct alignas(16) uint4 {
  uint32_t x, y, z, w;
};

#include "excerpt.inc"

extern "C" const char* transfer(void* layers, void* blocks, int block_count, const uintptr_t* chunks, int chunk_count, int direction,
                                const int* shape_fields, int chunk_tokens, int format, int skipped_blocks) {
  const int64_t blocks_shape[] = {block_count};
  PageBufferShapeDesc shape{};  // LMCache 0.6.0 has further fields, for layouts that vLLM does not use.
  std::memcpy(static_cast<void*>(&shape), shape_fields, 8 * sizeof(int));
  return error_of([&] {
    multi_layer_block_kv_transfer({layers}, {chunks, chunks + chunk_count}, {blocks, blocks_shape}, {}, TransferDirection(direction), shape,
                                  chunk_tokens, EngineKVFormat(format), skipped_blocks);
  });
}
