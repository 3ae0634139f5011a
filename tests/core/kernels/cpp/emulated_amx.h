// The instructions of AMX that the kernels use, and Linux's permission for them, in plain C++.
//
// It aborts wherever a processor would fault, and if a task keeps its registers.  Loads and stores touch every byte that the
// hardware touches, for a sanitizer to see.

#pragma once

#include <sys/syscall.h>
#include <unistd.h>

#include <atomic>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>

// For tests to set and to read.  They are weak and not inline, which would make all copies of a library share them.
extern "C" {
__attribute__((weak)) bool amx_is_refused = false;
__attribute__((weak)) std::atomic<bool> amx_is_granted{false};
__attribute__((weak)) std::atomic<int> amx_products{0}, amx_holders{0};
}

namespace {
namespace amx {

struct Tile {
  int rows = 0, bytes = 0;  // none until the thread configures them
  int8_t data[16][64] = {};
};

thread_local Tile tiles[8];
thread_local bool is_held = false;

void require(bool holds, const char* fault) {
  if (holds) return;
  std::fprintf(stderr, "AMX: %s\n", fault);
  std::abort();
}

long request(long number, long option, long feature) {
  require(number == 158 && option == 0x1023 && feature == 18, "this is not arch_prctl's request for the tiles");
  amx_is_granted = !amx_is_refused;
  return amx_is_refused ? -1 : 0;
}

void configure(const void* address) {
  uint8_t bytes[64];
  std::memcpy(bytes, address, sizeof bytes);
  require(!is_held, "an earlier task kept its registers");
  require(bytes[0] == 1, "unknown palette");
  for (int i = 1; i < 16; ++i) require(!bytes[i], "a start row or a reserved byte is set");
  for (int i = 0; i < 16; ++i) {
    const int rows = bytes[48 + i], width = bytes[16 + 2 * i] | bytes[17 + 2 * i] << 8;
    require(rows <= (i < 8 ? 16 : 0) && width <= 64 && !rows == !width, "impossible shape");
    if (i < 8) tiles[i] = {rows, width};
  }
  is_held = true, ++amx_holders;
}

void release() {
  for (Tile& tile : tiles) tile = {};
  amx_holders -= is_held, is_held = false;
}

Tile& use(int index) {
  require(amx_is_granted, "the system has not granted the registers");
  require(0 <= index && index < 8 && tiles[index].rows, "this thread has not configured the register");
  require(tiles[index].bytes % 4 == 0, "a row is no multiple of four bytes");
  return tiles[index];
}

void zero(int index) { std::memset(use(index).data, 0, sizeof Tile::data); }

void load(int index, const void* from, long stride) {
  Tile& tile = use(index);
  for (int row = 0; row < tile.rows; ++row) std::memcpy(tile.data[row], static_cast<const char*>(from) + row * stride, tile.bytes);
}

void store(int index, void* to, long stride) {
  const Tile& tile = use(index);
  for (int row = 0; row < tile.rows; ++row) std::memcpy(static_cast<char*>(to) + row * stride, tile.data[row], tile.bytes);
}

// It touches only registers, and would take most of the time under sanitizers.
__attribute__((no_sanitize("address", "undefined"))) void multiply_signed(int result, int left, int right) {
  require(result != left && result != right && left != right, "a product needs three registers");
  Tile &c = use(result), &a = use(left), &b = use(right);
  require(c.rows == a.rows && c.bytes == b.bytes && a.bytes == 4 * b.rows, "the shapes of a product do not fit");
  for (int row = 0; row < c.rows; ++row)
    for (int column = 0; column < c.bytes; column += 4) {
      uint32_t sum;  // wraps around
      std::memcpy(&sum, &c.data[row][column], 4);
      for (int line = 0; line < b.rows; ++line) {
        const int8_t *x = &a.data[row][4 * line], *w = &b.data[line][column];
        sum += x[0] * w[0] + x[1] * w[1] + x[2] * w[2] + x[3] * w[3];
      }
      std::memcpy(&c.data[row][column], &sum, 4);
    }
  ++amx_products;
}

}  // namespace amx
}  // namespace

#define syscall amx::request
#define _tile_loadconfig amx::configure
#define _tile_release amx::release
#define _tile_zero amx::zero
#define _tile_loadd amx::load
#define _tile_stream_loadd amx::load
#define _tile_stored amx::store
#define _tile_dpbssd amx::multiply_signed
