"""The key file, and the commands that make it."""

import json
import pty
import subprocess
import sys

import pytest
from keyside import NEW, OLD, key_file
from typer.testing import CliRunner

from p2pkv import Client
from p2pkv.adapters.options import ClusterOptions
from p2pkv.cli import app
from p2pkv.config import NodeConfig, build
from p2pkv.errors import ConfigError
from p2pkv.transport.cluster_key import KeyFile, Purpose, parse, render

TEXT, SECRET = render((NEW, OLD)), NEW.secret.hex()


def test_subkeys_are_distinct_and_stable_across_versions():
    assert len({NEW.secret, *map(NEW.derive, Purpose)}) == 1 + len(Purpose)
    assert [NEW.derive(purpose)[:4].hex() for purpose in Purpose] == [
        "d934cfcf",
        "5fe59654",
        "05efa8e4",
        "4bd623f6",
        "b1baeba2",
        "951683c4",
    ]
    assert SECRET[:8] not in repr(NEW)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_a_file_is_read_in_common_encodings_and_line_endings(encoding, end):
    assert parse(TEXT.replace("\n", end).encode(encoding)) == (NEW, OLD)


def test_a_truncated_key_file_is_rejected():
    for end in range(len(TEXT.rstrip())):
        with pytest.raises(ValueError, match="copy it again"):
            parse(TEXT[:end].encode())


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (SECRET + "\n", "is not TOML at line 1"),
        (f"[{SECRET}]\n[{SECRET}]\n", "is not TOML at line 2"),
        (TEXT + f"{SECRET} = 1", "at most `previous`"),
        (TEXT.replace(SECRET, SECRET[1:]), "`key` must be 64 hexadecimal digits"),
        (TEXT.replace(SECRET, "none"), "`key` must be 64"),
        (TEXT.replace(OLD.secret.hex(), ""), "`previous` must be 64"),
        (TEXT.replace("version = 1", "version = 2"), "upgrade p2pkv"),
    ],
    ids=range(7),
)
def test_the_error_for_a_corrupt_file_names_it_and_reveals_no_secret(tmp_path, text, said):
    (tmp_path / "key").write_text(text)
    with pytest.raises(ConfigError, match=f"key_file = '{tmp_path}/key': .*{said}") as caught:
        Client(seeds="tcp://127.0.0.1:1", key_file=tmp_path / "key")
    assert SECRET[:8] not in str(caught.value)


@pytest.mark.parametrize("path", [SECRET, TEXT, "/", "a\0b"], ids=range(4))
def test_an_invalid_key_path_is_rejected_without_revealing_a_secret(path):
    with pytest.raises(ConfigError, match="key_file") as caught:
        KeyFile(path)
    assert SECRET[:8] not in str(caught.value)


def test_no_key_file_change_disables_authentication_on_an_exposed_node(tmp_path, caplog):
    config = build(NodeConfig, {"bind": "10.0.0.7", "key_file": key_file(tmp_path / "key", OLD)})
    file = KeyFile(config.key_file, exposed=config.needs_key)
    (tmp_path / "key").unlink()
    assert file.reload() == file.reload() == (OLD,)
    key_file(tmp_path / "key", NEW, None)
    assert file.reload() == (OLD,)
    assert ["or set insecure" in line for line in caplog.messages] == [False, True]
    key_file(tmp_path / "key", NEW, OLD)
    assert file.reload() == (NEW, OLD)


def test_engines_find_the_key_as_clients_do(monkeypatch):
    monkeypatch.setenv("P2PKV_KEY_FILE", "a")
    assert ClusterOptions().client_config().key_file == "a"
    assert ClusterOptions(key_file="b").client_config().key_file == "b"


def test_keys_add_and_keys_require_rotate_a_key_file(tmp_path, monkeypatch):
    path = tmp_path / "key"
    monkeypatch.setenv("P2PKV_KEY_FILE", str(path))

    def run(*words):
        result = CliRunner().invoke(app, ["keys", *words, "--json"])
        assert KeyFile(str(path)).keys[0].secret.hex() not in result.output
        return result.exit_code or json.loads(result.stdout)

    first, none = run("add")["accepted"]
    assert (none, path.stat().st_mode & 0o777) == ("none", 0o600)
    assert run("add") == run("new") == 2
    path.chmod(0o640)
    assert run("require")["accepted"] == [first]
    second, previous = run("add")["accepted"]
    assert second != previous == first
    assert run("require")["accepted"] == run("show")["accepted"] == [second]
    assert run("token") == {"token": KeyFile(str(path)).keys[0].token}
    assert (path.stat().st_mode & 0o777, list(tmp_path.iterdir())) == (0o640, [path])
    assert len(run("new", str(tmp_path / "new/folder/key"))["accepted"]) == 1


@pytest.mark.processes
def test_a_mistyped_path_is_not_taken_for_a_cluster_without_a_key(tmp_path):
    def add(name, *options, stdin):
        command = [sys.executable, "-m", "p2pkv.cli", "keys", "add", tmp_path / name, *options]
        done = subprocess.run(command, stdin=stdin, capture_output=True, text=True, check=False)
        return done.returncode, "--first" in done.stderr, (tmp_path / name).exists()

    keyboard, terminal = pty.openpty()
    with open(keyboard), open(terminal):
        assert add("typed", stdin=terminal) == (2, True, False)
        assert add("typed", "--first", stdin=terminal) == (0, False, True)
    assert add("of a script", stdin=subprocess.DEVNULL) == (0, True, True)
