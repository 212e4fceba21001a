// A preloaded library that shifts the wall clock by the number of seconds that the link
// $CLOCK_SHIFT_LINK points to.
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    if (syscall(SYS_clock_gettime, clock, now) != 0) {
        return -1;
    }
    char seconds[24] = "";
    const char *link = clock == CLOCK_REALTIME ? getenv("CLOCK_SHIFT_LINK") : NULL;
    if (link != NULL && readlink(link, seconds, sizeof seconds - 1) > 0) {
        now->tv_sec += strtol(seconds, NULL, 10);
    }
    return 0;
}
