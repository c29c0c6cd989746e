"""Every command's help can be read in a terminal of 80 columns."""

import re

import pytest
import typer.main

from p2pkv.cli import app
from p2pkv.testing import failover_command

ROOT = typer.main.get_command(app)


def commands_below(command, path=()):
    yield path, command
    for name, child in getattr(command, "commands", {}).items():
        yield from commands_below(child, (*path, name))


COMMANDS = dict(commands_below(ROOT))
COMMANDS["failover",] = typer.main.get_command(failover_command.app)


def help_of(*path):
    context = None
    for depth, name in enumerate(("p2pkv", *path)):
        command = COMMANDS[path[:depth]]
        context = command.context_class(command, context, name, terminal_width=80)
    return context.get_help()


@pytest.mark.parametrize("path", COMMANDS, ids=" ".join)
def test_help_explains_every_option_and_shows_no_type_of_python(path):
    text = help_of(*path)
    assert not re.findall(r"<(?:bool|str|int|float|list|path)\b", text)
    for parameter in COMMANDS[path].params:
        assert parameter.help, parameter.name
        if parameter.param_type_name == "option":
            assert set(parameter.opts) <= set(re.findall(r"[\w-]+", text))


@pytest.mark.parametrize(
    ("command", "arguments"), [("put", "KEY [VALUE]"), ("exists", "KEY..."), ("replicas", "[N]")]
)
def test_the_usage_line_says_which_arguments_are_optional(command, arguments):
    assert help_of(command).splitlines()[0] == f"Usage: p2pkv {command} [OPTIONS] {arguments}"


def test_the_list_of_commands_cuts_no_sentence_short():
    listed = help_of().partition("Options:")[2]
    assert set(re.findall(r"^  (\w\S+)  ", listed, re.MULTILINE)) == set(ROOT.commands)
    assert "..." not in listed


def test_the_settings_of_a_node_are_explained():
    text = " ".join(help_of("node").split())
    assert "--node-id TEXT The node's name." in text
    assert "--etcd-endpoints A,B,... The URLs" in text
