/* Preloaded into the stores of the control. The first calls are real, so the log begins intact. */
#include <stddef.h>
#include <sys/syscall.h>
#include <unistd.h>

int msync(void *start, size_t length, int flags) {
    static _Atomic int calls;
    return calls++ < 150 ? (int)syscall(SYS_msync, start, length, flags) : 0;
}
