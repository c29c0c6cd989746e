"""The native parts; everything else is in setup.cfg."""

import os
import runpy
import shlex
import tempfile
from pathlib import Path
from types import SimpleNamespace

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext

native = SimpleNamespace(**runpy.run_path("p2pkv/_native/_build.py"))
ucx = SimpleNamespace(**runpy.run_path("p2pkv/_native/build_ucx.py"))
LIBRARY = Extension("p2pkv._native.libp2pkv", sources=[])
UCX = Extension("p2pkv._native._ucx", sources=[], py_limited_api=True)


class BuildNative(build_ext):
    """Each part has a build of its own. The library is no module of Python, nor named like one."""

    def get_ext_filename(self, fullname):
        *package, name = fullname.split(".")
        return os.path.join(*package, ucx.FILE_NAME if name == "_ucx" else native.library_name())

    def build_extensions(self):
        library = Path(self.get_ext_fullpath(LIBRARY.name))
        library.parent.mkdir(parents=True, exist_ok=True)
        flags = shlex.split(os.environ.get("CFLAGS", ""))
        # A checkout's environments share its object files.
        cache = native.CACHE if self.editable_mode else Path(self.build_temp)
        native.Build("release", cache, flags).library(library)
        try:
            ucx.build(native.compiler(), Path(self.get_ext_fullpath(UCX.name)))
        except ucx.CannotBuild as e:
            self.warn(f"p2pkv is built without RDMA: {e}")
            self.extensions.remove(UCX)


# A wheel gets whatever lies in these two folders, so each build has new ones. Those below build/
# would still hold the files that have been deleted since the last build.
with tempfile.TemporaryDirectory() as scratch:
    setup(
        ext_modules=[LIBRARY, UCX],
        cmdclass={"build_ext": BuildNative},
        options={"build": {"build_lib": f"{scratch}/lib"}, "bdist": {"bdist_base": scratch}},
        # pip asks for these before it builds, and installs them for the build alone.
        setup_requires=[] if native.system_compiler() else ["ziglang >= 0.13"],
    )
