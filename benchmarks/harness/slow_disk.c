/* Makes a disk slow for the processes that preload this, and counts what they ask of it; see slow_disk.py. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#define STEP_US 10000

/* The content of the file that SLOW_DISK names: `Delays`, then `Counts`. */
static struct {
    int64_t read_us, flush_us;
    int64_t reads, read_bytes, flushes;
} *shared;

static dev_t device; /* that of this file: reads of /proc and of shared memory are none of the disk's */

__attribute__((constructor)) static void attach(void) {
    const char *path = getenv("SLOW_DISK");
    int file = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
    struct stat facts;
    void *memory = MAP_FAILED;
    if (file >= 0 && !fstat(file, &facts))
        memory = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (memory == MAP_FAILED) { /* to go on at full speed would give false figures */
        perror("can't map the file that SLOW_DISK names");
        _exit(1);
    }
    close(file);
    device = facts.st_dev;
    shared = memory;
}

static int is_on_disk(int file) {
    struct stat facts;
    return shared && !fstat(file, &facts) && facts.st_dev == device;
}

static int64_t load(int64_t *number) { return __atomic_load_n(number, __ATOMIC_RELAXED); }

static void add(int64_t *sum, int64_t more) { __atomic_fetch_add(sum, more, __ATOMIC_RELAXED); }

/* Sleeps in steps, so that a disk that hangs goes on when its delay is lowered. */
static void wait_us(int64_t *delay_us) {
    for (int64_t waited = 0, us; (us = load(delay_us) - waited) > 0; waited += us) {
        us = us < STEP_US ? us : STEP_US;
        struct timespec left = {0, us * 1000};
        while (clock_nanosleep(CLOCK_MONOTONIC, 0, &left, &left) == EINTR)
            continue;
    }
}

/* Declares `next`: the function that this library's `name` hides. */
#define FIND_NEXT(name)            \
    static __typeof__(name) *next; \
    if (!next)                     \
    next = dlsym(RTLD_NEXT, #name)

/* No block of a slow disk is in the page cache, so a read that must not wait gets nothing. */
#define READ(name, parameters, arguments, must_not_wait) \
    ssize_t name parameters {                            \
        FIND_NEXT(name);                                 \
        if (!is_on_disk(file))                           \
            return next arguments;                       \
        int64_t us = load(&shared->read_us);             \
        if (us && (must_not_wait)) {                     \
            errno = EAGAIN;                              \
            return -1;                                   \
        }                                                \
        wait_us(&shared->read_us);                       \
        ssize_t size = next arguments;                   \
        if (size > 0) {                                  \
            add(&shared->reads, 1);                      \
            add(&shared->read_bytes, size);              \
        }                                                \
        return size;                                     \
    }

READ(pread, (int file, void *to, size_t most, off_t at), (file, to, most, at), 0)
READ(pread64, (int file, void *to, size_t most, off64_t at), (file, to, most, at), 0)
READ(preadv, (int file, const struct iovec *to, int parts, off_t at), (file, to, parts, at), 0)
READ(preadv64, (int file, const struct iovec *to, int parts, off64_t at), (file, to, parts, at), 0)
READ(preadv2, (int file, const struct iovec *to, int parts, off_t at, int flags), (file, to, parts, at, flags),
     flags & RWF_NOWAIT)
READ(preadv64v2, (int file, const struct iovec *to, int parts, off64_t at, int flags), (file, to, parts, at, flags),
     flags & RWF_NOWAIT)

#define FLUSH(name)                           \
    int name(int file) {                      \
        FIND_NEXT(name);                      \
        if (is_on_disk(file)) {               \
            wait_us(&shared->flush_us);       \
            add(&shared->flushes, 1);         \
        }                                     \
        return next(file);                    \
    }

FLUSH(fsync)
FLUSH(fdatasync)
