// For LD_PRELOAD: each write of the witness takes longer than an ordinary end of the daemon.

#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

int rename(const char *from, const char *to) {
    if (strstr(to, "/member/witness")) {
        sleep(2);
    }
    return renameat(AT_FDCWD, from, AT_FDCWD, to);
}
