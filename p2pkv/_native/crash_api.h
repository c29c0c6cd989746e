/* Bounds the time that a crashed process spends in its signal handlers. */

#include "native.h"

/* Wraps the present handlers of the fatal signals. If one of them still runs after `seconds`, the
 * signal's default action terminates the process. Only the first call has an effect. */
P2PKV_EXPORT void p2pkv_crash_set_timeout(int seconds);
