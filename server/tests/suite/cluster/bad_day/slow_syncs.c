/* For LD_PRELOAD: each sync takes 2.2 seconds while the file $SLOW_FLAG exists. */
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int slowly(long call, int file) {
    if (access(getenv("SLOW_FLAG"), F_OK) == 0) usleep(2200000);
    return syscall(call, file);
}

int fsync(int file) { return slowly(SYS_fsync, file); }
int fdatasync(int file) { return slowly(SYS_fdatasync, file); }
