"""The native parts; everything else is in setup.cfg."""

import os
import runpy
import shlex
from pathlib import Path
from types import SimpleNamespace

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext

native = SimpleNamespace(**runpy.run_path("p2pkv/_native/_build.py"))
ucx = SimpleNamespace(**runpy.run_path("p2pkv/_native/build_ucx.py"))
LIBRARY = Extension("p2pkv._native.libp2pkv", sources=[])


class BuildNative(build_ext):
    """The library is no module of Python: it has a name and a build of its own."""

    def get_ext_filename(self, fullname):
        *package, name = fullname.split(".")
        if name != "libp2pkv":
            return super().get_ext_filename(fullname)
        return os.path.join(*package, native.library_name())

    def build_extension(self, ext):
        if ext.name != LIBRARY.name:
            super().build_extension(ext)
            return
        target = Path(self.get_ext_fullpath(ext.name))
        target.parent.mkdir(parents=True, exist_ok=True)
        flags = shlex.split(os.environ.get("CFLAGS", ""))
        native.Build("release", Path(self.build_temp), flags).library(target)


has_ucx = ucx.include_directory() is not None
setup(
    ext_modules=[LIBRARY],
    cffi_modules=["p2pkv/_native/build_ucx.py:ffibuilder"] if has_ucx else [],
    cmdclass={"build_ext": BuildNative},
    # pip asks for these before it builds, and installs them for the build alone.
    setup_requires=[] if native.system_compiler() else ["ziglang >= 0.13"],
)
