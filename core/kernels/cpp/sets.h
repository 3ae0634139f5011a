// The build names one set of instructions by a macro.  Here it gains the macros of the sets that it includes.
//
//   AVX2      vectors of 32 bytes
//   AVXVNNI   AVX2, and dot products of bytes
//   AVX512    vectors of 64 bytes
//   VNNI      AVX512, and dot products of bytes
//   AMX       VNNI, and products of matrices of bytes
//   DOTPROD   Arm's vectors of 16 bytes, and dot products of bytes

#pragma once

#if defined(AMX)
#define VNNI
#endif
#if defined(VNNI)
#define AVX512
#endif
#if defined(AVXVNNI)
#define AVX2
#endif
