"""Asks Python programs for help, and prints each one's exit code and output as JSON.

Each program runs in a forked process, which spares importing p2pkv for each of them. That process
is aborted if it starts another process, uses the network or writes a file.
"""

import importlib
import json
import os
import runpy
import sys
import tempfile
import traceback
from pathlib import Path

ACTS = {"subprocess.Popen", "os.fork", "os.exec", "os.posix_spawn", "os.system", "socket.connect"}
ACTS |= {"socket.bind", "os.mkdir"}


def forbid_actions(event, arguments):
    if event in ACTS or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)):
        print(f"forbidden: {event} {arguments}", flush=True)
        os._exit(1)


def ask(program, flag):
    sys.argv[:] = program, flag
    sys.path[0] = str(Path(program).parent)
    try:
        runpy.run_path(program, run_name="__main__")
    except SystemExit as e:
        return e.code or 0
    except BaseException:
        traceback.print_exc(limit=-2)
    return 1


def responses_of(program):
    with tempfile.TemporaryFile("w+") as output:
        if (pid := os.fork()) == 0:
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
            sys.addaudithook(forbid_actions)
            failed = ask(program, "--help") or ask(program, "-h")
            sys.stdout.flush()
            os._exit(bool(failed))
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        output.seek(0)
        return code, output.read()


if __name__ == "__main__":
    for module in ("numpy", "psutil", "p2pkv.cli", "p2pkv.node", "p2pkv.testing.cluster"):
        importlib.import_module(module)
    # The extra test has none of these, and they are slow to import.
    sys.modules.update(dict.fromkeys(["matplotlib", "ray", "torch", "transformers"]))
    sys.dont_write_bytecode = True
    print(json.dumps({program: responses_of(program) for program in sys.argv[1:]}))
