// For LD_PRELOAD: the sync of an arriving part fails, while the file that SYNCS_FAIL_WHILE names exists. So does that of the path
// SYNCS_FAIL_OF, and of everything in the folder SYNCS_FAIL_IN and of that folder, if these variables are set.
// If SYNCS_NOTED_IN is set, each sync of an arriving part adds a line to that file: how many names the part has.

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

int fsync(int descriptor) {
    char link[64], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
    int is_part = readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/files/incoming/") && !strstr(path, "/incoming/mark");
    int is_named = getenv("SYNCS_FAIL_OF") && strcmp(path, getenv("SYNCS_FAIL_OF")) == 0;
    int is_inside = getenv("SYNCS_FAIL_IN") && strstr(path, getenv("SYNCS_FAIL_IN")) == path;
    FILE *notes = is_part && getenv("SYNCS_NOTED_IN") ? fopen(getenv("SYNCS_NOTED_IN"), "a") : NULL;
    if (notes) {
        struct stat about = {0};
        fstat(descriptor, &about);
        fprintf(notes, "%d\n", (int)about.st_nlink);
        fclose(notes);
    }
    if ((is_part || is_named || is_inside) && access(getenv("SYNCS_FAIL_WHILE"), F_OK) == 0) {
        errno = EIO;
        return -1;
    }
    return syscall(SYS_fsync, descriptor);
}
