// What a library was compiled from: library.py refuses one of other sources, and the build replaces a stale one.

extern "C" {
const char* sources = SOURCES;
const char* recipe = RECIPE;  // with the flags, and the headers of XLA
}
