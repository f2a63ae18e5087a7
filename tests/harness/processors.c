// The library that scripts/with-processors preloads. It shows PROCESSORS processors to pgbalancer, and changes nothing for
// other programs.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <linux/fcntl.h>
#include <sched.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static int is_pgbalancer;
static int real_processors = 1;

static int real_affinity(pid_t pid, size_t size, cpu_set_t *set) {
    int (*next)(pid_t, size_t, cpu_set_t *) = dlsym(RTLD_NEXT, "sched_getaffinity");
    return next(pid, size, set);
}

__attribute__((constructor)) static void identify_program(void) {
    char path[4096] = "";
    cpu_set_t set;
    is_pgbalancer = readlink("/proc/self/exe", path, sizeof path - 1) > 0 && strcmp(basename(path), "pgbalancer") == 0;
    if (is_pgbalancer && real_affinity(0, sizeof set, &set) == 0) real_processors = CPU_COUNT(&set);
}

// Rust's available_parallelism() counts the processors in this set.
int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *set) {
    if (!is_pgbalancer) return real_affinity(pid, size, set);
    CPU_ZERO_S(size, set);
    for (int processor = 0; processor < PROCESSORS; processor++) CPU_SET_S(processor, size, set);
    return 0;
}

// It then lowers that count to the CPU quota of the cgroup, so the quota of a container must stay hidden.
int open64(const char *path, int flags, int mode) {
    if (is_pgbalancer && (strstr(path, "/cpu.max") || strstr(path, "/cpu.cfs_quota_us"))) {
        errno = ENOENT;
        return -1;
    }
    return syscall(SYS_openat, AT_FDCWD, path, flags | O_LARGEFILE, mode);
}

// The supervisor waits longer for its children if the load per processor is high. That ratio must stay true, or a busy
// machine would look idle.
int getloadavg(double *loads, int count) {
    int (*next)(double *, int) = dlsym(RTLD_NEXT, "getloadavg");
    int found = next(loads, count);
    for (int index = 0; is_pgbalancer && index < found; index++) loads[index] *= (double)PROCESSORS / real_processors;
    return found;
}
