"""Writes what other users need to reach a trial cluster, for ``p2pkv up --share``."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from p2pkv.commands.secret_files import write_secret
from p2pkv.config import NodeConfig, host_files, replace
from p2pkv.host import local_state

KEY, SCRAPE_FILE = "key", "prometheus.yml"

_HOW = """\
It has a key, which your own commands and clients find by themselves. For others:

  sudo:        sudo env {variable}={folder} p2pkv status
  a container: docker run --network host -v {folder}:{system}:ro ...
  Prometheus:  add the job in {folder}/{scrape_file} to its configuration
  a browser:   give what `p2pkv keys token {folder}/{key}` prints as the password
"""


def folder_of(cluster: str) -> Path:
    return local_state.directory(cluster) / host_files.CLIENT_FOLDER


def with_key(config: NodeConfig) -> NodeConfig:
    """Returns ``config`` with a key in the shared folder: a copy of its own, or else that of the
    last shared trial, or else a new one."""
    from p2pkv.transport.cluster_key import Key, KeyFile, render

    path = folder_of(config.cluster) / KEY
    path.parent.mkdir(parents=True, exist_ok=True)
    if config.key_file:
        KeyFile(config.key_file).require_cluster_key()
        write_secret(str(path), Path(config.key_file).expanduser().read_text())
    elif not path.exists():
        write_secret(str(path), render((Key.new(),)))
    return replace(config, key_file=config.key_file or str(path))


def publish(config: NodeConfig, seeds: Sequence[str], http: Sequence[str]) -> None:
    """Writes the settings of clients and of Prometheus. Both have the ports of this run."""
    from p2pkv.commands.hosts.settings import client_file
    from p2pkv.transport.cluster_key import KeyFile

    folder = folder_of(config.cluster)
    settings = client_file(replace(config, key_file=str(folder / KEY)), seeds)
    (folder / host_files.CLIENT_FILE).write_text(settings)
    key = KeyFile(config.key_file).keys[0]
    assert key is not None
    targets = json.dumps([url.removeprefix("http://") for url in http])
    job = (
        "scrape_configs:\n  - job_name: p2pkv\n"
        f"    authorization: {{credentials: {json.dumps(key.token)}}}\n"
        f"    static_configs: [{{targets: {targets}}}]\n"
    )
    write_secret(str(folder / SCRAPE_FILE), job)


def withdraw(cluster: str) -> None:
    for name in (host_files.CLIENT_FILE, SCRAPE_FILE):
        (folder_of(cluster) / name).unlink(missing_ok=True)


def instructions(cluster: str) -> str:
    folder = folder_of(cluster)
    return _HOW.format(
        variable=host_files.VARIABLE,
        folder=folder,
        system=host_files.SYSTEM,
        scrape_file=SCRAPE_FILE,
        key=KEY,
    )
