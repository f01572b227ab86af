// For LD_PRELOAD: each sync of the log takes a tenth of a second longer.

#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int descriptor) {
    usleep(100000);
    return syscall(SYS_fdatasync, descriptor);
}
