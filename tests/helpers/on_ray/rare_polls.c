/* For LD_PRELOAD: an idle process of Ray wakes up some 200 times a second, to look whether it should end. Ray has no
 * settings for that, and in a virtual machine it is half of what an idle cluster costs.
 *
 * Messages wake these threads at once, as before. gRPC's deadlines may pass up to a quarter of a second late.
 * The timers of Python, and so those of the product, are in other threads.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <pthread.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/timerfd.h>
#include <unistd.h>

static const long MS = 1000000;

/* The main thread of a worker looks for signals every 10 ms. */
int timerfd_settime(int timer, int flags, const struct itimerspec *wanted, struct itimerspec *before) {
    struct itimerspec given = *wanted;
    long ns = flags || given.it_value.tv_sec ? 0 : given.it_value.tv_nsec;
    if (9 * MS < ns && ns <= 10 * MS && !strncmp(program_invocation_name, "ray::", 5) && gettid() == getpid())
        given.it_value.tv_nsec = 100 * MS;
    return syscall(SYS_timerfd_settime, timer, flags, &given, before);
}

static long slack_of(const char *thread) {
    if (!strncmp(thread, "client.poll", 11) || !strncmp(thread, "server.poll", 11))
        return 750 * MS; /* they wait for gRPC's messages, and look for a shutdown every 250 ms */
    if (!strcmp(thread, "event_engine"))
        return 250 * MS; /* gRPC's pool: after each job a thread looks for another, at first every 15 ms */
    return 0;
}

int pthread_setname_np(pthread_t thread, const char *name) {
    int (*set_name)(pthread_t, const char *) = dlsym(RTLD_NEXT, "pthread_setname_np");
    if (slack_of(name) && pthread_equal(thread, pthread_self()))
        prctl(PR_SET_TIMERSLACK, slack_of(name));
    return set_name(thread, name);
}
