// For LD_PRELOAD: the first attempts to open a part find no free descriptor, and labels cannot be read. Blocks can, because the store
// reads them without the C library.

#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "no_descriptors.c"

ssize_t pread64(int descriptor, void *bytes, size_t length, off_t from) {
    char link[64], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
    if (readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/files/parts/")) {
        errno = EIO;
        return -1;
    }
    return syscall(SYS_pread64, descriptor, bytes, length, from);
}
