// CMPXCHG16B may change only the zero flag. Prints the other bits of EFLAGS that it changes.
#include <cpuid.h>
#include <stdio.h>

// POPF stands in for the return from an interrupt, which also restores the flags.
#define FLAGS_AFTER(instruction) ({                                                         \
    unsigned long flags = 1, low = 0, high = 0;                                             \
    asm volatile("pushf; popf; add $0x800000, %0;" instruction "; pushf; pop %0"           \
                 : "+r"(flags), "+m"(value), "+a"(low), "+d"(high) : : "cc");               \
    flags;                                                                                  \
})

static __int128 value;

int main(void) {
    const unsigned long zero_flag = 0x40;
    unsigned eax, ebx, ecx, edx;
    __cpuid(1, eax, ebx, ecx, edx);
    unsigned long changed = ecx & bit_CMPXCHG16B ? FLAGS_AFTER("nop") ^ FLAGS_AFTER("cmpxchg16b %1") : 0;
    printf("changed flags: %#lx\n", changed & ~zero_flag);
}
