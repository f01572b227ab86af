// For LD_PRELOAD: the first attempts to open a part fail, as if all file descriptors were in use for a moment.

#include <errno.h>
#include <linux/fcntl.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

int open64(const char *path, int flags, unsigned mode) {
    static _Atomic int attempts;
    if (strstr(path, "/files/parts/") && attempts++ < 3) {
        errno = EMFILE;
        return -1;
    }
    return syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}
