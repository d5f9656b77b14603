// Gives Wine a rule of Windows that it lacks: a directory cannot be renamed while anything in it is open.
// Preload it into wineserver, which has the files of all Windows programs open, and renames for them.

#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

static int has_open_file(const char *directory) {
    size_t length = strlen(directory);
    DIR *descriptors = opendir("/proc/self/fd");
    struct dirent *entry;
    int found = 0;
    while (!found && (entry = readdir(descriptors))) {
        char path[PATH_MAX] = "";
        found = readlinkat(dirfd(descriptors), entry->d_name, path, sizeof path - 1) > 0 &&
                strncmp(path, directory, length) == 0 && path[length] == '/';
    }
    closedir(descriptors);
    return found;
}

int rename(const char *from, const char *to) {
    char real[PATH_MAX];
    struct stat status;
    if (stat(from, &status) == 0 && S_ISDIR(status.st_mode) && realpath(from, real) && has_open_file(real)) {
        errno = EACCES;
        return -1;
    }
    return renameat(AT_FDCWD, from, AT_FDCWD, to);
}
