// The logs in STANDIN_LOGS, from which ../gpu_standin/rules.py reads what the machine's processes have done.

#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#include "standin.h"

void append_log(const char *name, const char *format, ...) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%s", getenv("STANDIN_LOGS"), name);
    // A test may take the file away between two lines, and a killed process must lose none.
    int file = open(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0666);
    if (file < 0) {
        fail("cannot write to STANDIN_LOGS");
    }
    va_list arguments;
    va_start(arguments, format);
    vdprintf(file, format, arguments);
    va_end(arguments);
    close(file);
}

void fail(const char *problem) {
    fprintf(stderr, "NCCL violation: %s\n", problem);
    abort();
}
