/* For LD_PRELOAD: hard links fail with EPERM, as on exFAT and in VirtualBox's shared folders. */
#include <errno.h>

int link(const char *source, const char *target) {
    errno = EPERM;
    return -1;
}

int linkat(int source_folder, const char *source, int target_folder, const char *target, int flags) {
    return link(source, target);
}
