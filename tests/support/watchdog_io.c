/* A preloaded library that records the I/O of a watchdog process, and makes it fail or block.
 *
 * An operation is named "CALL FILE", with paths relative to the watchdog's directory, and with N in
 * place of each number. The library uses these files in that directory:
 *
 * - "fail" and "block": symbolic links to a pattern of the operations that fail or block for as long
 *   as the link exists. A link such as "fail.PID" affects one process, and overrides "fail".
 * - "trace": receives a line "OUTCOME OPERATION" for each operation.
 * - "device": behaves like a watchdog device, which only one process can open.
 *
 * Operations count from the call of mlockall, when the interpreter has loaded the program. */
#define _GNU_SOURCE
#include <ctype.h>
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <linux/watchdog.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>
#include <sys/file.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))
#define LENGTH 512

static const char *directory;
static int trace = -1;

__attribute__((constructor)) static void find_directory(int count, char **words) {
    for (int i = 1; i + 1 < count; i++)
        if (!fnmatch("*/watchdog.py", words[i], 0)) directory = words[i + 1];
}

static int has_fault(const char *kind, const char *operation) {
    char own[LENGTH], shared[LENGTH], pattern[LENGTH] = "";
    snprintf(own, LENGTH, "%s/%s.%d", directory, kind, getpid());
    snprintf(shared, LENGTH, "%s/%s", directory, kind);
    if (readlink(own, pattern, LENGTH - 1) < 0 && readlink(shared, pattern, LENGTH - 1) < 0) return 0;
    return !fnmatch(pattern, operation, FNM_EXTMATCH);
}

/* The pattern "reserve" denies the locked memory, the priority and the limit of open files. */
static int is_denied(void) { return directory && has_fault("fail", "reserve") && (errno = EPERM); }

int nice(int increment) { return is_denied() ? -1 : REAL(nice)(increment); }

int setrlimit64(__rlimit_resource_t resource, const struct rlimit64 *limit) {
    return is_denied() ? -1 : REAL(setrlimit64)(resource, limit);
}

int mlockall(int flags) {
    char path[LENGTH];
    if (directory) {
        snprintf(path, LENGTH, "%s/trace", directory);
        trace = REAL(open64)(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    }
    return is_denied() ? -1 : syscall(SYS_mlockall, flags);
}

/* Records the operation, waits while it is blocked, and returns whether it must fail. */
static int fails(const char *call, const char *path) {
    if (trace < 0) return 0;
    int saved_errno = errno;
    char operation[2 * LENGTH] = "", *end = operation + sprintf(operation, "%s ", call);
    size_t prefix = strlen(directory);
    if (!strncmp(path, directory, prefix) && path[prefix]) path += prefix + 1;
    for (; *path; path++)
        if (!isdigit(*path)) *end++ = *path;
        else if (!isdigit(path[1])) *end++ = 'N';
    int must_fail = has_fault("fail", operation), must_block = has_fault("block", operation);
    dprintf(trace, "%s %s\n", must_fail ? "fail" : must_block ? "block" : "ok", operation);
    while (must_block && has_fault("block", operation)) usleep(50000);
    errno = must_fail ? EIO : saved_errno;
    return must_fail;
}

static int fails_on(const char *call, int fd) {
    static const char *streams[] = {"stdin", "stdout", "stderr"};
    char link[LENGTH], path[LENGTH] = "";
    if (trace < 0 || fd < 0) return 0;
    if (fd < 3) return fails(call, streams[fd]);
    snprintf(link, LENGTH, "/proc/self/fd/%d", fd);
    /* A pidfd is no file. */
    return readlink(link, path, LENGTH - 1) > 0 && !strstr(path, "pidfd") && fails(call, path);
}

#define LAST_ARGUMENT(type, name, previous) \
    va_list rest; \
    va_start(rest, previous); \
    type name = va_arg(rest, type); \
    va_end(rest)

int open64(const char *path, int flags, ...) {
    LAST_ARGUMENT(int, mode, flags);
    if (fails("open", path)) return -1;
    if (trace < 0 || fnmatch("*/device", path, 0)) return REAL(open64)(path, flags, mode);
    int fd = REAL(open64)(path, flags | O_APPEND, mode);
    if (fd < 0 || !flock(fd, LOCK_EX | LOCK_NB)) return fd;
    REAL(close)(fd);
    errno = EBUSY;
    return -1;
}

int __open64_2(const char *path, int flags) { return open64(path, flags, 0); }

int ioctl(int fd, unsigned long request, ...) {
    LAST_ARGUMENT(void *, argument, request);
    if (fails_on("ioctl", fd)) return -1;
    return (unsigned)request == WDIOC_SETTIMEOUT ? 0 : REAL(ioctl)(fd, request, argument);
}

int close(int fd) {
    int must_fail = fails_on("close", fd), result = REAL(close)(fd);
    return must_fail ? (errno = EIO, -1) : result;
}

ssize_t read(int fd, void *data, size_t size) {
    ssize_t result = fails_on("read", fd) ? -1 : REAL(read)(fd, data, size);
    int saved_errno = errno;
    /* The link "stall" suspends the process just after it has found no more orders. */
    while (trace >= 0 && fd == 0 && result < 0 && has_fault("stall", "read stdin")) {
        dprintf(trace, "stall read stdin\n");
        usleep(20000);
    }
    errno = saved_errno;
    return result;
}

ssize_t write(int fd, const void *data, size_t size) {
    return fails_on("write", fd) ? -1 : REAL(write)(fd, data, size);
}

int rename(const char *from, const char *to) {
    return fails("rename", from) ? -1 : REAL(rename)(from, to);
}

int renameat2(int from_fd, const char *from, int to_fd, const char *to, unsigned flags) {
    return fails("rename", from) ? -1 : REAL(renameat2)(from_fd, from, to_fd, to, flags);
}

int stat64(const char *path, struct stat64 *result) {
    return fails("stat", path) ? -1 : REAL(stat64)(path, result);
}

int lstat64(const char *path, struct stat64 *result) {
    return fails("stat", path) ? -1 : REAL(lstat64)(path, result);
}

int fstat64(int fd, struct stat64 *result) {
    return fails_on("stat", fd) ? -1 : REAL(fstat64)(fd, result);
}

DIR *opendir(const char *path) { return fails("open", path) ? NULL : REAL(opendir)(path); }

struct dirent64 *readdir64(DIR *stream) {
    return fails_on("read", dirfd(stream)) ? NULL : REAL(readdir64)(stream);
}
