"""The entry point of the ``p2pkv`` command, which is defined in ``cli.py``."""

import os
import signal


def main() -> None:
    """Makes sure that SIGTERM terminates the process during its imports, and runs the command."""
    if os.getpid() == 1:
        # Linux drops a signal for a container's first process unless the process handles or blocks
        # it. The image blocks SIGTERM for the time that Python takes to get here.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})

    from p2pkv import cli

    cli.main()


if __name__ == "__main__":
    main()
