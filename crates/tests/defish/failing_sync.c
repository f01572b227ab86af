// For LD_PRELOAD: the sync of an arriving part fails, while the file that SYNCS_FAIL_WHILE names exists.

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

int fsync(int descriptor) {
    char link[64], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
    int is_part = readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/files/incoming/");
    if (is_part && access(getenv("SYNCS_FAIL_WHILE"), F_OK) == 0) {
        errno = EIO;
        return -1;
    }
    return syscall(SYS_fsync, descriptor);
}
