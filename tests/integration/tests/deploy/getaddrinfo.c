// Replaces DNS in a process that has this library in LD_PRELOAD. Unlike a name server or /etc/hosts, it needs no
// privileges.
//
// The record of a name is the file $TEST_DNS_RECORDS/NAME. It holds an address, and the lookup's duration in seconds.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <limits.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **result) {
    char path[PATH_MAX], address[64];
    unsigned delay_s;
    snprintf(path, sizeof path, "%s/%s", getenv("TEST_DNS_RECORDS"), name);
    FILE *record = fopen(path, "re");
    if (!record) return EAI_NONAME;
    int field_count = fscanf(record, "%63s %u", address, &delay_s);
    fclose(record);
    if (field_count != 2) return EAI_FAIL;
    while (delay_s > 0) delay_s = sleep(delay_s);
    __typeof__(getaddrinfo) *next = dlsym(RTLD_NEXT, "getaddrinfo");
    return next(address, service, hints, result);
}
