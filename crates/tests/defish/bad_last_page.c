// For LD_PRELOAD: the last page of each part cannot be read from the disk. So a write that covers only some of its bytes fails, because
// the kernel would have to read the others first.

#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t pwrite64(int descriptor, const void *bytes, size_t length, off_t at) {
    char link[64], path[4096] = {0};
    struct stat file;
    off_t end = at + length;
    snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
    int is_part = readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/files/parts/");
    if (is_part && fstat(descriptor, &file) == 0 && end % 4096 != 0 && end < file.st_size) {
        errno = EIO;
        return -1;
    }
    return syscall(SYS_pwrite64, descriptor, bytes, length, at);
}
