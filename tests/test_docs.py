"""What the pages say is there, is there."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
import typer.main

import p2pkv
from p2pkv.cli import app
from p2pkv.commands.output import EXIT_CODES
from p2pkv.commands.parameters import fields
from p2pkv.config import ClientConfig, EtcdConfig, Limits, NodeConfig

ROOT = Path(__file__).parent.parent
PACKAGE = ROOT / "p2pkv"
FOLDERS = (".", "docs", "benchmarks/**", "p2pkv/**")
PAGES = sorted(page for folder in FOLDERS for page in ROOT.glob(f"{folder}/*.md"))
MANUAL = "".join(page.read_text() for page in ROOT.glob("docs/*.md"))
COMMANDS = typer.main.get_command(app).commands  # type: ignore[attr-defined]

each_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))


def read(name: str) -> str:
    return (ROOT / name).read_text()


def code_blocks(text: str, language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


def test_all_pages_start_the_trial_cluster_with_the_same_command() -> None:
    (trial,) = [block for block in code_blocks(read("README.md"), "sh") if "p2pkv up" in block]
    assert trial in code_blocks(read("docs/vllm.md"), "sh")
    (start,) = [line for line in trial.splitlines() if "p2pkv up" in line]
    for page in ROOT.glob("docs/*.md"):
        for command in re.findall(r"(?:\w+=\w+ )?p2pkv up --nodes[^`\n]*", page.read_text()):
            assert command == start, page.name


def test_no_command_has_an_option_that_only_prevents_a_loss() -> None:
    commands = [
        *code_blocks(MANUAL, "(?:sh|console)"),
        (ROOT / "deploy/kubernetes/engine.yaml").read_text(),
    ]
    for command in commands:
        assert not re.search("shutdown-timeout|P2PKV_PREFAULT=true p2pkv up|interface_v1", command)
        assert "kv_load_failure_policy" not in command or "NixlConnector" in command


def test_code_block_lines_have_at_most_100_characters() -> None:
    lines = "".join(code_blocks(MANUAL, "(?:sh|console|python|yaml)")).splitlines()
    assert not [line for line in lines if len(line) > 100]


def test_the_cli_page_names_every_command_and_exit_code() -> None:
    page = read("docs/cli.md")
    for name in COMMANDS:
        assert re.search(rf"`(p2pkv )?{name}\b", page), name
    for code in EXIT_CODES:
        assert f"| {code} |" in page


@pytest.mark.parametrize("kind", [NodeConfig, EtcdConfig, Limits, ClientConfig])
def test_the_configuration_page_names_every_field(kind: type) -> None:
    page = read("docs/configuration.md")
    prefix = {EtcdConfig: "etcd.", Limits: "limits."}.get(kind, "")
    for name, _ in fields(kind):
        assert f"| `{prefix}{name}` |" in page or name in ("etcd", "limits")


@pytest.mark.processes
@pytest.mark.parametrize("script", ["gen_configuration.py", "gen_metrics.py"])
def test_a_generated_page_is_current(script: str) -> None:
    command = [sys.executable, str(ROOT / "scripts" / script), "--check"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr


def headings(page: Path) -> set[str]:
    titles = re.findall(r"^#+ (.*)", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", title).lower().replace(" ", "-") for title in titles}


@each_page
def test_relative_links_and_anchors_resolve(page: Path) -> None:
    for name, heading in re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", page.read_text()):
        target = page.parent / name if name else page
        assert target.exists(), name
        assert not heading or heading in headings(target), f"{name}#{heading}"


@each_page
def test_files_that_a_page_names_exist(page: Path) -> None:
    text = page.read_text()
    names = re.findall(r"`(\w[\w/]*(?:\.(?:py|c|h|md|cfg)|/))`", text)
    names += re.findall(r"\b(?:scripts|benchmarks|examples|tests)/[\w/.-]*\w", text)
    places = (ROOT, PACKAGE, page.parent)
    assert not [name for name in names if not any((place / name).exists() for place in places)]


def test_pages_that_the_code_names_exist() -> None:
    sources = [*PACKAGE.rglob("*.py"), *ROOT.glob("tests/**/*.py"), *ROOT.glob("scripts/*")]
    assert not [
        f"{source.name}: {name}"
        for source in filter(Path.is_file, sources)
        for name in re.findall(r"\b(?:docs|p2pkv)/[\w/-]+\.md", source.read_text())
        if not (ROOT / name).exists()
    ]


def test_the_index_leads_to_every_page() -> None:
    linked = re.findall(r"\]\(([\w-]+\.md)", read("docs/README.md"))
    assert {*linked, "README.md"} == {page.name for page in ROOT.glob("docs/*.md")}


def test_the_api_reference_has_every_exported_name() -> None:
    listed = re.findall(r"^::: p2pkv\.(?:client\.)?(\w+)$", read("docs/api.md"), re.MULTILINE)
    assert "errors" in listed
    assert set(p2pkv.__all__) - {*listed, *vars(p2pkv.errors)} == {"__version__"}


@pytest.mark.parametrize("page", ["docs/design.md", "docs/formats.md"])
def test_definitions_that_a_page_cites_exist(page: str) -> None:
    pointers = re.findall(r"`(\w+)` in `([\w/]+\.py)`", read(page))
    assert pointers
    for name, file in pointers:
        assert re.search(rf"(def|class) {name}\b", (PACKAGE / file).read_text()), name


def test_each_constant_on_a_requests_path_has_a_row_whose_tests_exist() -> None:
    table = read("p2pkv/adapters/README.md").split("| needed by |")[1].split("\n\n")[0]
    number = r"^([A-Z][A-Z_, ]*) = (?:\d|clock\.seconds|[A-Z_]+ [-+*/] )"
    constants = set()
    folders = "blocks cache exclusive nodes placement worker vllm/scheduler vllm/worker"
    for folder in folders.split():
        for file in (PACKAGE / "adapters" / folder).rglob("*.py"):
            for names in re.findall(number, file.read_text(), re.MULTILINE):
                constants.update(names.split(", "))
    assert set(re.findall(r"`([A-Z_]+)`", table)) == constants
    code = "".join(file.read_text() for file in Path(__file__).parent.rglob("test_*.py"))
    tests = " ".join(re.findall(r"def (test_\w+)", code))
    assert [part for part in re.findall(r"`([a-z_]+)`", table) if part not in tests] == []


@each_page
def test_no_page_has_words_that_do_not_belong_there(page: Path) -> None:
    forbidden = r"/work/|/home/|/root/|pypi\.org|pythonhosted|\bTODO\b|\bFIXME\b|blazing|seamless"
    assert re.search(forbidden, page.read_text(), re.IGNORECASE) is None


def test_the_version_has_its_entry_in_the_changelog() -> None:
    from p2pkv import __version__

    assert re.fullmatch(r"\d+\.\d+\.\d+([.-]?\w+)?", __version__)
    assert f"## [{__version__}]" in read("CHANGELOG.md")
