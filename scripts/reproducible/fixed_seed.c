// Preloaded into the compiler, never linked into knarr. Rust's standard library seeds its hash maps
// through this symbol, which it declares weak so that it can be replaced.
#include <string.h>
#include <sys/types.h>

ssize_t getrandom(void *buffer, size_t length, unsigned flags) {
    (void)flags;
    memset(buffer, 0, length);
    return length;
}
