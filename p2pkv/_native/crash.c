/* faulthandler prints its traceback by blocking writes. If stderr is full, a crashed node would
 * thus never exit, and never be restarted. Python code cannot run at that point. */

#include <signal.h>
#include <unistd.h>

#include "crash_api.h"

static const int FATAL_SIGNALS[] = {SIGSEGV, SIGBUS, SIGILL, SIGFPE, SIGABRT};

static struct sigaction wrapped[NSIG];
static volatile sig_atomic_t timeout_s, caught;

static void on_timeout(int number) {
    signal(caught, SIG_DFL);
    raise(caught);
    _exit(128 + caught); /* PID 1 of a container survives the default action. */
}

static void on_crash(int number) {
    caught = number;
    signal(SIGALRM, on_timeout);
    alarm(timeout_s);
    sigaction(number, &wrapped[number], NULL);
    raise(number);
}

void p2pkv_crash_set_timeout(int seconds) {
    if (timeout_s)
        return;
    timeout_s = seconds;
    /* After a stack overflow, only faulthandler's alternate stack has room for a handler. */
    struct sigaction ours = {.sa_handler = on_crash, .sa_flags = SA_NODEFER | SA_ONSTACK};
    for (size_t i = 0; i < sizeof FATAL_SIGNALS / sizeof *FATAL_SIGNALS; i++)
        sigaction(FATAL_SIGNALS[i], &ours, &wrapped[FATAL_SIGNALS[i]]);
}
