// For LD_PRELOAD: the byte in the middle of a snapshot cannot be read if the owner may execute its file, or ALL_SNAPSHOTS_ARE_BAD is set.

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t pread64(int descriptor, void *bytes, size_t length, off_t from) {
    char link[64], path[4096] = {0};
    struct stat file;
    snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
    if (readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/raft/snapshot-0") && fstat(descriptor, &file) == 0) {
        int is_bad = (file.st_mode & S_IXUSR) || getenv("ALL_SNAPSHOTS_ARE_BAD");
        if (is_bad && from <= file.st_size / 2 && file.st_size / 2 < from + (off_t)length) {
            errno = EIO;
            return -1;
        }
    }
    return syscall(SYS_pread64, descriptor, bytes, length, from);
}
