// For LD_PRELOAD: each lock is granted, as on a file server that keeps no locks between machines.

int flock(int descriptor, int operation) {
    return 0;
}
