/* For LD_PRELOAD: reads of one byte of one file fail with EIO, as those of a bad sector do.
   The variable BAD_SECTOR has the inode and the offset. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t pread(int file, void *buffer, size_t size, off_t offset) {
    const char *sector = getenv("BAD_SECTOR");
    long long inode, at;
    struct stat facts;
    if (sector && sscanf(sector, "%lld %lld", &inode, &at) == 2 && offset <= at && at < offset + (long long)size &&
        !fstat(file, &facts) && (long long)facts.st_ino == inode) {
        errno = EIO;
        return -1;
    }
    return syscall(SYS_pread64, file, buffer, size, offset);
}

ssize_t pread64(int file, void *buffer, size_t size, off64_t offset) { return pread(file, buffer, size, offset); }
