// usage: slow-sync MICROSECONDS COUNTER PROGRAM [ARGUMENT...]
//
// Runs PROGRAM as if its disk were a network volume: each fsync and fdatasync of its threads and
// child processes waits for MICROSECONDS, and then does the real sync. Concurrent syncs wait
// concurrently. The file COUNTER holds the number of delayed syncs, as a native 64-bit integer.
//
// A seccomp filter suspends these two calls in the kernel, so this works for static programs, Go and
// the JVM alike, and no other call is intercepted. It needs Linux 5.19, and no privileges.
// PROGRAM keeps the id of this process. A child process resumes the calls, and exits with PROGRAM.

#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <sched.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

// Each waiting call blocks a thread. Further calls stay in the kernel's queue until there is room.
#define WAITING_MAX 16384
#define SECOND_NS 1000000000

static long check(long result, const char *action) {
    if (result < 0) err(1, "%s", action);
    return result;
}

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * SECOND_NS + now.tv_nsec;
}

// Returns the descriptor on which the suspended calls arrive.
static int suspend_syncs(void) {
    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog filter = {sizeof rules / sizeof *rules, rules};
    // Without WAIT_KILLABLE_RECV, each of Go's preemption signals would restart the delay.
    // Without SPEC_ALLOW, some kernels turn on mitigations that slow down the whole program.
    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV |
                SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    check(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0), "set no_new_privs");
    return check(syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &filter), "install the seccomp filter");
}

// After each sync of a log, Kafka syncs its two indexes. They often have no changes, which costs
// nothing on a real volume. Delaying them would triple Kafka's latency.
static int is_kafka_index(const struct seccomp_notif *call) {
    char link[64], path[PATH_MAX] = {0};
    snprintf(link, sizeof link, "/proc/%u/fd/%d", call->pid, (int)call->data.args[0]);
    const char *suffix = readlink(link, path, sizeof path - 1) > 0 ? strrchr(path, '.') : NULL;
    return suffix && (strcmp(suffix, ".index") == 0 || strcmp(suffix, ".timeindex") == 0);
}

// ENOENT means that the caller was killed.
static void resume(int calls, uint64_t id) {
    struct seccomp_notif_resp response = {.id = id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
    if (ioctl(calls, SECCOMP_IOCTL_NOTIF_SEND, &response) < 0 && errno != ENOENT) err(1, "resume a sync");
}

// Resumes each call after the delay, until the program exits. All delays are equal, so calls are due in order.
static void resume_syncs(int calls, int program, int64_t delay_ns, volatile uint64_t *received) {
    static struct { uint64_t id; int64_t due_ns; } waiting[WAITING_MAX];
    // A disk completes a request on time even if all cores are busy. This fails without privileges.
    sched_setscheduler(0, SCHED_FIFO, &(struct sched_param){.sched_priority = 1});
    prctl(PR_SET_TIMERSLACK, 1);
    for (uint64_t resumed = 0;;) {
        int64_t wait_ns = resumed < *received ? waiting[resumed % WAITING_MAX].due_ns - now_ns() : SECOND_NS;
        if (wait_ns <= 0) {
            resume(calls, waiting[resumed++ % WAITING_MAX].id);
            continue;
        }
        struct pollfd events[] = {{program, POLLIN, 0}, {calls, *received - resumed < WAITING_MAX ? POLLIN : 0, 0}};
        check(ppoll(events, 2, &(struct timespec){wait_ns / SECOND_NS, wait_ns % SECOND_NS}, NULL), "wait for a sync");
        if (events[0].revents) return;
        if (!(events[1].revents & POLLIN)) continue;
        struct seccomp_notif call = {0};
        if (ioctl(calls, SECCOMP_IOCTL_NOTIF_RECV, &call) < 0) {
            if (errno != ENOENT) err(1, "receive a sync");
        } else if (is_kafka_index(&call)) {
            resume(calls, call.id);
        } else {
            waiting[*received % WAITING_MAX].id = call.id;
            waiting[*received % WAITING_MAX].due_ns = now_ns() + delay_ns;
            ++*received;
        }
    }
}

int main(int count, char **arguments) {
    if (count < 4) errx(2, "usage: slow-sync MICROSECONDS COUNTER PROGRAM [ARGUMENT...]");
    int file = check(open(arguments[2], O_RDWR | O_CREAT | O_TRUNC | O_CLOEXEC, 0644), arguments[2]);
    check(ftruncate(file, sizeof(uint64_t)), arguments[2]);
    uint64_t *counter = mmap(NULL, sizeof *counter, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (counter == MAP_FAILED) err(1, "%s", arguments[2]);
    int program = check(syscall(SYS_pidfd_open, getpid(), 0), "open a pidfd"), calls = suspend_syncs();
    if (check(fork(), "fork") == 0) {
        // Ctrl-C must not end this process before the program's last syncs.
        setsid();
        resume_syncs(calls, program, atol(arguments[1]) * 1000, counter);
        return 0;
    }
    execvp(arguments[3], arguments + 3);
    err(1, "%s", arguments[3]);
}
