"""The native extensions; everything else is in setup.cfg."""

import os
import runpy

from setuptools import setup
from setuptools.command.build_ext import build_ext
from setuptools.errors import CCompilerError, ExecError, PlatformError

WAYS_OUT = """
p2pkv's native part could not be built: {error}
It needs a C compiler and Python's headers. Do one of these, and install again:
  - apt-get install gcc libc6-dev python3-dev (Red Hat: dnf install gcc python3-devel)
  - run scripts/build-wheels on another machine, and install its wheel here
  - set P2PKV_WITHOUT_NATIVE=1 to do without, which makes p2pkv many times slower
"""


class BuildOrExplain(build_ext):
    """Fails, since pip would cache a wheel without the native part and install it ever after."""

    def run(self):
        try:
            super().run()
        except (CCompilerError, ExecError, PlatformError, OSError) as error:
            raise SystemExit(WAYS_OUT.format(error=error)) from None


if os.environ.get("P2PKV_WITHOUT_NATIVE", "") not in ("", "0"):
    setup()
else:
    modules = ["p2pkv/_native/_build.py:ffibuilder"]
    if runpy.run_path("p2pkv/_native/build_ucx.py")["include_directory"]() is not None:
        modules.append("p2pkv/_native/build_ucx.py:ffibuilder")
    setup(cffi_modules=modules, cmdclass={"build_ext": BuildOrExplain})
