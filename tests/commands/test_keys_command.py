"""The text output of ``p2pkv keys``."""

from typer.testing import CliRunner

from p2pkv.cli import app
from p2pkv.transport.cluster_key import KeyFile, ids


def test_each_step_reports_which_keys_nodes_accept(tmp_path):
    def run(command, name):
        path = str(tmp_path / name)
        return CliRunner().invoke(app, ["keys", command, path]).stdout, ids(KeyFile(path).keys)

    output, (old,) = run("new", "key")
    assert f"accept only key {old}.\nThe file was created." in output
    output, (new, _) = run("add", "key")
    assert f"accept key {new} and key {old}." in output
    assert f"accept only key {new}." in run("require", "key")[0]
    output, (first, _) = run("add", "first")
    assert f"accept key {first} and peers without a key." in output
