/* For LD_PRELOAD: writes and syncs below $HANGING_FOLDER wait while the file $HANGING_FLAG exists. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static void wait_for_disk(int file) {
    const char *flag = getenv("HANGING_FLAG"), *folder = getenv("HANGING_FOLDER");
    if (!flag || !folder || access(flag, F_OK) != 0) return;
    char link[32], path[PATH_MAX] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) < 0 || strncmp(path, folder, strlen(folder)) != 0) return;
    while (access(flag, F_OK) == 0) usleep(10000);
}

#define AFTER_WAIT(name, ...)                 \
    static __typeof__(name) *_Atomic real;    \
    if (!real) real = dlsym(RTLD_NEXT, #name); \
    wait_for_disk(file);                      \
    return real(__VA_ARGS__)

ssize_t write(int file, const void *data, size_t size) { AFTER_WAIT(write, file, data, size); }
ssize_t pwrite64(int file, const void *data, size_t size, off64_t at) { AFTER_WAIT(pwrite64, file, data, size, at); }
int fsync(int file) { AFTER_WAIT(fsync, file); }
int fdatasync(int file) { AFTER_WAIT(fdatasync, file); }
