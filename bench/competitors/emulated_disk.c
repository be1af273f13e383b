// Gives a process a disk of its own, although all processes share one. Load it with LD_PRELOAD.
//
// EMULATED_DISK names a file with two 64-bit numbers, which may change while the process runs: the mean time of a
// durable write in microseconds, and N, where one write in N is slow. While the time is 0, nothing is emulated.
// Otherwise a flush of the real disk is replaced by a pause, so NOTHING IS DURABLE. Concurrent writes do not delay each
// other. Only calls through libc are seen, which excludes io_uring and programs in Go.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

static const volatile struct { int64_t write_us, slow_one_in; } *model;
static int (*real_fsync)(int), (*real_fdatasync)(int);
static int (*real_msync)(void *, size_t, int);
static ssize_t (*real_pwritev2)(int, const struct iovec *, int, off_t, int);

[[gnu::constructor]] static void load_model(void) {
    const char *path = getenv("EMULATED_DISK");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    model = mmap(nullptr, sizeof *model, PROT_READ, MAP_SHARED, file, 0);
    if (model == MAP_FAILED) {
        perror("cannot map the file that EMULATED_DISK names");
        exit(1);
    }
    close(file);
    real_fsync = dlsym(RTLD_NEXT, "fsync");
    real_fdatasync = dlsym(RTLD_NEXT, "fdatasync");
    real_msync = dlsym(RTLD_NEXT, "msync");
    real_pwritev2 = dlsym(RTLD_NEXT, "pwritev2");
}

// Returns the time at which a write that begins now ends. A usual write varies by 20%, and a slow one takes two to four
// times as long.
static struct timespec end_of_write(void) {
    static thread_local unsigned seed;
    struct timespec end;
    clock_gettime(CLOCK_MONOTONIC, &end);
    if (!seed) seed = end.tv_nsec ^ gettid();
    double uniform = rand_r(&seed) / (RAND_MAX + 1.0);
    double factor = rand_r(&seed) % model->slow_one_in == 0 ? 2 + 2 * uniform : 0.8 + 0.4 * uniform;
    int64_t nanos = end.tv_nsec + (int64_t)(model->write_us * 1000 * factor);
    return (struct timespec){end.tv_sec + nanos / 1000000000, nanos % 1000000000};
}

static int sleep_until(struct timespec end) {
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, nullptr)) {}
    return 0;
}

int fsync(int file) { return model->write_us ? sleep_until(end_of_write()) : real_fsync(file); }

int fdatasync(int file) { return model->write_us ? sleep_until(end_of_write()) : real_fdatasync(file); }

// Kafka flushes its memory-mapped indexes with every flush of its log. In its favour, that takes no time here.
int msync(void *start, size_t length, int flags) { return model->write_us ? 0 : real_msync(start, length, flags); }

ssize_t pwritev2(int file, const struct iovec *buffers, int count, off_t offset, int flags) {
    if (!model->write_us || !(flags & RWF_DSYNC)) return real_pwritev2(file, buffers, count, offset, flags);
    struct timespec end = end_of_write();
    ssize_t written = real_pwritev2(file, buffers, count, offset, flags & ~RWF_DSYNC);
    if (written >= 0) sleep_until(end);
    return written;
}
