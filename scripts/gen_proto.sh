#!/usr/bin/env bash
# Makes p2pkv/cluster/etcd/_etcd_pb2.py and .pyi from p2pkv/cluster/etcd/_etcd.proto.
#
# The engines decide which protobuf is installed. This generator (protobuf 5.26) is the last whose
# code does not check the version at import, and so neither refuses nor warns of any. It needs Python
# 3.12 or earlier. `scripts/test-versions protobuf` tries the oldest and the newest version.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/help.sh"
cd "$(dirname "$0")/.."

generator="grpcio-tools==1.64.3"
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT

"${PYTHON:-python3}" -m venv "$work/venv"
"$work/venv/bin/pip" install --quiet --disable-pip-version-check "$generator" "setuptools<81"
# Compiled by its path from the root, which becomes the descriptor's name: unique in a process.
"$work/venv/bin/python" -W ignore -m grpc_tools.protoc -I . \
    --python_out=. --pyi_out=. p2pkv/cluster/etcd/_etcd.proto
# The generator leaves type arguments out.
sed -i '1i # mypy: disable-error-code="type-arg"' p2pkv/cluster/etcd/_etcd_pb2.pyi
