// For LD_PRELOAD: the date of a file cannot be set, as if the file belonged to another user.

#include <errno.h>
#include <sys/stat.h>

int futimens(int descriptor, const struct timespec dates[2]) {
    errno = EPERM;
    return -1;
}
