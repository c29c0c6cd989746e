/* Delays process exit on SIGTERM, so that the process's nodes can leave the cluster gracefully. See
 * exit_hooks.py. The state is process-wide, and only one thread at a time may call these
 * functions. */

#include "native.h"

/* Installs a SIGTERM handler, unless the application already handles or ignores the signal. The
 * process is terminated `grace_s` seconds after the first signal that is caught. Returns the number
 * of signals caught so far, not counting repeats within a second of the first. */
P2PKV_EXPORT int p2pkv_sigterm_watch(int grace_s);

/* After SIGTERM has been caught, reschedules the process's termination to `seconds` from now. */
P2PKV_EXPORT void p2pkv_sigterm_postpone(int seconds);

/* Gives SIGTERM its default action back. If it has been caught, it now terminates the process. */
P2PKV_EXPORT void p2pkv_sigterm_release(void);
