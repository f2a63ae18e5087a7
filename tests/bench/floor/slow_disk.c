/* Preloaded into PostgreSQL, this library makes each read of a data page take 1 ms, as on a network disk. The cache of the operating
 * system then no longer hides a miss in the shared buffers. PostgreSQL 18 needs io_method = sync.
 *
 * The reads of sessions are counted in the first 8 bytes of the file SLOW_DISK_COUNTER. pg_stat_database is too late for short
 * measurements: an idle session reports its last reads only after 10 s, when the next target is being measured. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum { PAGE_BYTES = 8192 };

static uint64_t *counter;
/* It is 0 in the processes that send or replay WAL. */
static const unsigned *database;

__attribute__((constructor)) static void open_counter(void) {
    database = dlsym(RTLD_DEFAULT, "MyDatabaseId");
    if (!database) return;
    int file = open(getenv("SLOW_DISK_COUNTER"), O_RDWR);
    counter = mmap(NULL, sizeof *counter, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (counter == MAP_FAILED) abort();
    close(file);
}

static int is_wal(int file) {
    char link[32], path[512] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    return readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/pg_wal/");
}

static void wait_for_disk(int file) {
    if (database && *database) __atomic_add_fetch(counter, 1, __ATOMIC_RELAXED);
    /* Streaming replication reads WAL that has just been written, and finds it in the cache of the operating system. */
    else if (is_wal(file)) return;
    nanosleep(&(struct timespec){.tv_nsec = 1000000}, NULL);
}

ssize_t pread(int file, void *buffer, size_t bytes, off_t offset) {
    static __typeof__(pread) *next;
    if (!next) next = dlsym(RTLD_NEXT, "pread");
    if (bytes % PAGE_BYTES == 0) wait_for_disk(file);
    return next(file, buffer, bytes, offset);
}

ssize_t preadv(int file, const struct iovec *buffers, int count, off_t offset) {
    static __typeof__(preadv) *next;
    if (!next) next = dlsym(RTLD_NEXT, "preadv");
    wait_for_disk(file);
    return next(file, buffers, count, offset);
}
