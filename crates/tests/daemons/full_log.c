// For LD_PRELOAD: while the file that FULL_WHILE names exists, even overwriting a file fails, as on a full disk with btrfs or ZFS.

#include <errno.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t pwrite64(int descriptor, const void *bytes, size_t size, off_t offset) {
    if (access(getenv("FULL_WHILE"), F_OK) == 0) {
        errno = ENOSPC;
        return -1;
    }
    return syscall(SYS_pwrite64, descriptor, bytes, size, offset);
}
