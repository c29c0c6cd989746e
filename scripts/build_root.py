"""Runs the steps of a Dockerfile in bare Debian roots, where there is no container engine.

    python scripts/build_root.py deploy/Dockerfile DIR

Needs root and debootstrap. The image becomes DIR/Dockerfile/, and its user, environment and command
DIR/Dockerfile.json. An unsupported instruction is an error.
"""

import argparse
import json
import os
import shlex
import shutil
import subprocess
import sys
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from string import Template

CONTEXT = Path(__file__).resolve().parents[1]

# Mounts end with their namespace. As an engine does, lend the host's way to the network.
ENTER = """
root=$1; shift
mount -t proc proc "$root/proc"
mount -t tmpfs run "$root/run"
cp /etc/ssl/certs/ca-certificates.crt "$root/run"
for file in /etc/hosts /etc/resolv.conf /dev/null /dev/urandom; do
    touch "$root$file"
    mount --bind -o ro "$file" "$root$file"
done
export PIP_CERT=/run/ca-certificates.crt DEBIAN_FRONTEND=noninteractive
exec chroot "$@"
"""


@dataclass
class Image:
    root: Path
    user: str = "0:0"
    env: dict[str, str] = field(default_factory=lambda: {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"})
    entrypoint: list[str] = field(default_factory=list)
    cmd: list[str] = field(default_factory=list)


def instructions(file: Path) -> list[list[str]]:
    lines = file.read_text().replace("\\\n", "").splitlines()
    return [line.split(maxsplit=1) for line in lines if line and not line.startswith("#")]


def debian(name: str, directory: Path) -> Image:
    """Stands for debian:SUITE-slim, and is kept for the next build."""
    suite = name.removeprefix("debian:").removesuffix("-slim")
    root, unfinished = directory / suite, directory / f"{suite}.new"
    if not root.exists():
        command = ["unshare", "--mount", "debootstrap", "--variant=minbase", suite, unfinished]
        subprocess.run(command, check=True)
        no_services = unfinished / "usr/sbin/policy-rc.d"
        no_services.write_text("#!/bin/sh\nexit 101\n")
        no_services.chmod(0o755)
        unfinished.rename(root)
    return Image(root)


def derive(parent: Image, root: Path) -> Image:
    shutil.rmtree(root, ignore_errors=True)
    subprocess.run(["cp", "-a", parent.root, root], check=True)
    return replace(parent, root=root, env=dict(parent.env))


def run(image: Image, command: str) -> None:
    apart = ["unshare", "--mount", "--pid", "--kill-child", "sh", "-ec", ENTER, "sh", image.root]
    inside = [f"--userspec={image.user}", image.root, "sh", "-c", command]
    subprocess.run([*apart, *inside], env=image.env, check=True)


def copy(image: Image, words: list[str], stages: dict[str, Image]) -> None:
    origin, ignore = CONTEXT, shutil.ignore_patterns("__pycache__", "*.so")
    if words[0].startswith("--from="):
        origin, ignore = stages[words.pop(0).removeprefix("--from=")].root, None
    target = image.root / words.pop().lstrip("/")
    target.mkdir(parents=True, exist_ok=True)
    for source in (origin / word.lstrip("/") for word in words):
        if source.is_dir():
            shutil.copytree(source, target, symlinks=True, ignore=ignore, dirs_exist_ok=True)
        else:
            shutil.copy(source, target)


def build(file: Path, directory: Path) -> Image:
    stages: dict[str, Image] = {}
    for instruction, rest in instructions(file):
        print("==", instruction, rest, flush=True)
        match instruction:
            case "FROM":
                parent, _, name = rest.partition(" AS ")
                base = stages.get(parent) or debian(parent, directory)
                image = stages[name] = derive(base, directory / (name or file.name))
            case "RUN":
                run(image, rest)
            case "COPY":
                copy(image, rest.split(), stages)
            case "ENV":
                pairs = shlex.split(Template(rest).substitute(image.env))
                image.env.update(pair.split("=", 1) for pair in pairs)
            case "ARG":  # Each argument has its default.
                name, _, default = rest.partition("=")
                image.env[name] = default
            case "USER":
                image.user = rest
            case "ENTRYPOINT" | "CMD":
                setattr(image, instruction.lower(), json.loads(rest))
            case "EXPOSE":
                pass
            case _:
                sys.exit(f"{file}: {instruction} is not known to {__file__}")
    return image


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("dockerfile", type=Path)
    parser.add_argument("dir", type=Path)
    options = parser.parse_args()
    if os.geteuid() or not shutil.which("debootstrap"):
        sys.exit("this program needs root and debootstrap")
    made = build(options.dockerfile, options.dir.resolve())
    Path(f"{made.root}.json").write_text(json.dumps(asdict(made), default=str))
