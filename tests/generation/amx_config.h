/* Included when the benchmarks compile llama.cpp, so that it can use Intel's AMX instructions.

   GCC 12 declares that _tile_loadconfig reads 8 bytes, although it reads 64. The optimiser then drops
   the rest of the configuration, and the first quantised matrix product crashes. */
#ifdef __AMX_TILE__
#include <immintrin.h>
#define _tile_loadconfig(config) __asm__ volatile("ldtilecfg (%0)" : : "r"(config) : "memory")
#endif
