/* Preloaded into PostgreSQL, this library makes each read of a data page take 1 ms, as on a network disk. The cache of the operating
 * system then no longer hides a miss in the shared buffers. PostgreSQL 18 needs io_method = sync. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum { PAGE_BYTES = 8192 };

static void wait_for_disk(void) {
    nanosleep(&(struct timespec){.tv_nsec = 1000000}, NULL);
}

ssize_t pread(int file, void *buffer, size_t bytes, off_t offset) {
    static __typeof__(pread) *next;
    if (!next) next = dlsym(RTLD_NEXT, "pread");
    if (bytes % PAGE_BYTES == 0) wait_for_disk();
    return next(file, buffer, bytes, offset);
}

ssize_t preadv(int file, const struct iovec *buffers, int count, off_t offset) {
    static __typeof__(preadv) *next;
    if (!next) next = dlsym(RTLD_NEXT, "preadv");
    wait_for_disk();
    return next(file, buffers, count, offset);
}
