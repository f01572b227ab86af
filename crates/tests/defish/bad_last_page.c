// For LD_PRELOAD: the last page of each part cannot be read from the disk. So its label cannot be read, and a write that covers only
// some bytes of that page fails, because the kernel would have to read the others first.

#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

// The size of a part, or 0 for any other file.
static off_t size_of_part(int descriptor) {
    char link[64], path[4096] = {0};
    struct stat file;
    snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
    int is_part = readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/files/parts/");
    return is_part && fstat(descriptor, &file) == 0 ? file.st_size : 0;
}

ssize_t pread64(int descriptor, void *bytes, size_t length, off_t from) {
    if (size_of_part(descriptor) > 0) {
        errno = EIO;
        return -1;
    }
    return syscall(SYS_pread64, descriptor, bytes, length, from);
}

ssize_t pwrite64(int descriptor, const void *bytes, size_t length, off_t at) {
    off_t end = at + length;
    if (end % 4096 != 0 && end < size_of_part(descriptor)) {
        errno = EIO;
        return -1;
    }
    return syscall(SYS_pwrite64, descriptor, bytes, length, at);
}
