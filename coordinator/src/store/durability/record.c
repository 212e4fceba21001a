/*
 * Records a process's operations on the files in one directory, in order.
 *
 * This library is preloaded into the process that writes a store. A single lock is held across each
 * call and its record, so records are in call order. `power.rs` replays the recording and compares
 * the result with the real directory, so it fails if the store uses a call that is not wrapped.
 *
 * MUSTER_RECORD_FOLDER  the directory, as an absolute path
 * MUSTER_RECORD_TO      the file that records are appended to
 * MUSTER_RECORD_EIO     if set to N, the Nth fdatasync of a recorded file and all later ones fail
 *                       with EIO
 *
 * Record format: kind (1 byte), inode (8), offset or length (8), path length (4), data length (4),
 * path, data. Numbers are little-endian.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define MAX_FDS 4096

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static const char *folder;
static int record_fd = -1;
/* Number of fdatasync calls left until they start to fail; negative if they never fail. */
static long until_eio = -1;
/* The relative path of each open file in the directory, by descriptor; NULL for other files. */
static char *paths[MAX_FDS];

__attribute__((constructor)) static void start_recording(void) {
    const char *path = getenv("MUSTER_RECORD_TO");
    const char *eio = getenv("MUSTER_RECORD_EIO");
    folder = getenv("MUSTER_RECORD_FOLDER");
    until_eio = eio ? atol(eio) : -1;
    if (path && folder)
        record_fd =
            syscall(SYS_openat, AT_FDCWD, path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0644);
}

/* Takes the lock at exit so that no operation happens after the last record. */
__attribute__((destructor)) static void stop_recording(void) { pthread_mutex_lock(&lock); }

static void write_all(const void *bytes, size_t length) {
    const char *next = bytes;
    while (length > 0) {
        long n = syscall(SYS_write, record_fd, next, length);
        if (n <= 0)
            _exit(97);
        next += n;
        length -= n;
    }
}

static void record(char kind, uint64_t inode, uint64_t number, const char *path, const void *data,
                   uint32_t data_len) {
    uint32_t path_len = strlen(path);
    char header[25];
    header[0] = kind;
    memcpy(header + 1, &inode, 8);
    memcpy(header + 9, &number, 8);
    memcpy(header + 17, &path_len, 4);
    memcpy(header + 21, &data_len, 4);
    write_all(header, sizeof header);
    write_all(path, path_len);
    write_all(data, data_len);
}

/* Returns the path relative to the directory, or NULL if it is outside. */
static const char *relative_path(const char *path) {
    size_t length;
    if (record_fd < 0 || !path)
        return NULL;
    length = strlen(folder);
    if (strncmp(path, folder, length) != 0)
        return NULL;
    if (path[length] == 0)
        return path + length;
    return path[length] == '/' ? path + length + 1 : NULL;
}

static const char *path_of(int fd) { return fd >= 0 && fd < MAX_FDS ? paths[fd] : NULL; }

static uint64_t inode_of(int fd) {
    struct stat status;
    return fstat(fd, &status) == 0 ? status.st_ino : 0;
}

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

static int open_at(int dir_fd, const char *path, int flags, mode_t mode) {
    const char *name = relative_path(path);
    if (!name)
        return syscall(SYS_openat, dir_fd, path, flags, mode);
    pthread_mutex_lock(&lock);
    int is_new = syscall(SYS_faccessat, AT_FDCWD, path, F_OK) != 0;
    int fd = syscall(SYS_openat, dir_fd, path, flags, mode);
    int error = errno;
    if (fd >= 0 && fd < MAX_FDS) {
        free(paths[fd]);
        paths[fd] = strdup(name);
        if (is_new)
            record('c', inode_of(fd), 0, name, "", 0);
        else if (flags & O_TRUNC)
            record('t', inode_of(fd), 0, name, "", 0);
    }
    pthread_mutex_unlock(&lock);
    errno = error;
    return fd;
}

#define OPEN(name)                                                                                 \
    int name(const char *path, int flags, ...) {                                                   \
        va_list rest;                                                                              \
        va_start(rest, flags);                                                                     \
        mode_t mode = flags & (O_CREAT | O_TMPFILE) ? va_arg(rest, mode_t) : 0;                    \
        va_end(rest);                                                                              \
        return open_at(AT_FDCWD, path, flags, mode);                                               \
    }
OPEN(open)
OPEN(open64)

int close(int fd) {
    pthread_mutex_lock(&lock);
    if (path_of(fd)) {
        free(paths[fd]);
        paths[fd] = NULL;
    }
    int result = syscall(SYS_close, fd);
    pthread_mutex_unlock(&lock);
    return result;
}

ssize_t write(int fd, const void *data, size_t length) {
    const char *name = path_of(fd);
    if (record_fd < 0 || (!name && fd != 1))
        return syscall(SYS_write, fd, data, length);
    pthread_mutex_lock(&lock);
    off_t offset = name ? lseek(fd, 0, SEEK_CUR) : 0;
    ssize_t n = syscall(SYS_write, fd, data, length);
    int error = errno;
    if (n > 0 && name)
        record('w', inode_of(fd), offset, name, data, n);
    else if (n > 0)
        record('x', 0, 0, "", data, n);
    pthread_mutex_unlock(&lock);
    errno = error;
    return n;
}

#define PWRITE(name)                                                                               \
    ssize_t name(int fd, const void *data, size_t length, off_t offset) {                          \
        if (!path_of(fd))                                                                          \
            return syscall(SYS_pwrite64, fd, data, length, offset);                                \
        pthread_mutex_lock(&lock);                                                                 \
        ssize_t n = syscall(SYS_pwrite64, fd, data, length, offset);                               \
        int error = errno;                                                                         \
        if (n > 0)                                                                                 \
            record('w', inode_of(fd), offset, path_of(fd), data, n);                               \
        pthread_mutex_unlock(&lock);                                                               \
        errno = error;                                                                             \
        return n;                                                                                  \
    }
PWRITE(pwrite)
PWRITE(pwrite64)

#define TRUNCATE(name)                                                                             \
    int name(int fd, off_t length) {                                                               \
        pthread_mutex_lock(&lock);                                                                 \
        int result = syscall(SYS_ftruncate, fd, length);                                           \
        int error = errno;                                                                         \
        if (result == 0 && path_of(fd))                                                            \
            record('t', inode_of(fd), length, path_of(fd), "", 0);                                 \
        pthread_mutex_unlock(&lock);                                                               \
        errno = error;                                                                             \
        return result;                                                                             \
    }
TRUNCATE(ftruncate)
TRUNCATE(ftruncate64)

/* Records only calls that extend a file; the store uses fallocate for nothing else. */
#define ALLOCATE(name)                                                                             \
    int name(int fd, int mode, off_t offset, off_t length) {                                       \
        pthread_mutex_lock(&lock);                                                                 \
        struct stat before, after;                                                                 \
        fstat(fd, &before);                                                                        \
        int result = syscall(SYS_fallocate, fd, mode, offset, length);                             \
        int error = errno;                                                                         \
        fstat(fd, &after);                                                                         \
        if (result == 0 && path_of(fd) && after.st_size > before.st_size)                          \
            record('t', inode_of(fd), after.st_size, path_of(fd), "", 0);                          \
        pthread_mutex_unlock(&lock);                                                               \
        errno = error;                                                                             \
        return result;                                                                             \
    }
ALLOCATE(fallocate)
ALLOCATE(fallocate64)

#define SYNC(name, kind)                                                                           \
    int name(int fd) {                                                                             \
        pthread_mutex_lock(&lock);                                                                 \
        int result = syscall(SYS_##name, fd);                                                      \
        int error = errno;                                                                         \
        if (result == 0 && path_of(fd))                                                            \
            record(kind, inode_of(fd), 0, path_of(fd), "", 0);                                     \
        pthread_mutex_unlock(&lock);                                                               \
        errno = error;                                                                             \
        return result;                                                                             \
    }
SYNC(fsync, 'f')

int fdatasync(int fd) {
    pthread_mutex_lock(&lock);
    int is_recorded = path_of(fd) != NULL;
    if (is_recorded && until_eio > 0)
        until_eio--;
    int fails = is_recorded && until_eio == 0;
    int result = fails ? -1 : syscall(SYS_fdatasync, fd);
    int error = fails ? EIO : errno;
    if (result == 0 && is_recorded)
        record('d', inode_of(fd), 0, path_of(fd), "", 0);
    pthread_mutex_unlock(&lock);
    errno = error;
    return result;
}

int rename(const char *from, const char *path) {
    pthread_mutex_lock(&lock);
    int result = REAL(rename)(from, path);
    int error = errno;
    if (result == 0 && relative_path(from))
        record('r', 0, 0, relative_path(from), relative_path(path), strlen(relative_path(path)));
    pthread_mutex_unlock(&lock);
    errno = error;
    return result;
}

int unlink(const char *path) {
    pthread_mutex_lock(&lock);
    int result = REAL(unlink)(path);
    int error = errno;
    if (result == 0 && relative_path(path))
        record('u', 0, 0, relative_path(path), "", 0);
    pthread_mutex_unlock(&lock);
    errno = error;
    return result;
}

int mkdir(const char *path, mode_t mode) {
    pthread_mutex_lock(&lock);
    int result = REAL(mkdir)(path, mode);
    int error = errno;
    if (result == 0 && relative_path(path))
        record('m', 0, 0, relative_path(path), "", 0);
    pthread_mutex_unlock(&lock);
    errno = error;
    return result;
}
