// For LD_PRELOAD: the byte in the middle of a file cannot be read while its owner may execute that file.

#include <errno.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t pread64(int descriptor, void *bytes, size_t length, off_t from) {
    struct stat file;
    if (fstat(descriptor, &file) == 0 && (file.st_mode & S_IXUSR) && from <= file.st_size / 2 && file.st_size / 2 < from + (off_t)length) {
        errno = EIO;
        return -1;
    }
    return syscall(SYS_pread64, descriptor, bytes, length, from);
}
