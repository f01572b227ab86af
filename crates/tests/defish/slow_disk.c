// For LD_PRELOAD: while the file that SLOW_DISK names exists, opening a part takes two seconds (or SLOW_DISK_SECONDS), and adds a
// byte to that file.

#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

int open64(const char *path, int flags, mode_t mode) {
    if (strstr(path, "/files/parts/") || strstr(path, "/files/incoming/")) {
        int count = syscall(SYS_openat, AT_FDCWD, getenv("SLOW_DISK"), O_WRONLY | O_APPEND);
        if (count >= 0 && write(count, ".", 1) == 1 && close(count) == 0) {
            const char *seconds = getenv("SLOW_DISK_SECONDS");
            sleep(seconds ? atoi(seconds) : 2);
        }
    }
    return syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}
