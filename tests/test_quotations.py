"""The messages that the manual quotes are those of the source."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/*.md"))]
COMMANDS = """
    p2pkv pip uv helm kubectl docker systemctl etcdctl vllm python git apt-get ulimit
""".split()  # noqa: SIM905
NOT_OURS = {
    "disk compact",
    "ring show",
    "External prefix cache hit rate",
    "GPU KV cache size",
    "has already been bootstrapped",
    "Watchdog timeout",
}
"""These are subcommands, or messages of vLLM, etcd and systemd."""
TEMPLATES = {
    r"a (load|save|put) was dropped": "a {job} was dropped",
    r"are still (misses|not saved)": "are still {effect}",
}
"""For a quotation that includes a word which the code fills in, this gives the code's text."""
VARIABLE = r"…|\b[A-Z]\b|MODEL@REVISION|\S*\d\S*"
"""In a quotation, an ellipsis, a capital letter or a word with a digit stands for a value."""


@pytest.fixture(scope="module")
def source():
    files = [*ROOT.glob("p2pkv/**/*.py"), *ROOT.glob("p2pkv/**/*.html"), *ROOT.glob("scripts/*.sh")]
    files += ROOT.glob("deploy/helm/p2pkv/templates/*")
    code = "".join(file.read_text() for file in files)
    code = re.sub(r'^ *(""".*?"""|# [^\n]*)|  # [^\n]*', "", code, flags=re.MULTILINE | re.DOTALL)
    return re.sub(r'"\n\s*f?"', "", code)  # This joins the lines of a long message.


def quotations(text):
    """Yields the code spans that have two words in a row, and are not commands."""
    text = re.sub(r"```.*?```", "", text, flags=re.DOTALL)
    text = re.sub(
        r"^\| until 0\.\d+ \|.*?\n\n",
        lambda table: re.sub(r"(?m)^\|.*?\|", "", table[0]),  # These messages are gone.
        text,
        flags=re.MULTILINE | re.DOTALL,
    )
    for span in re.findall(r"`([^`]+)`", text):
        words = span.split()
        is_prose = re.search(r"(^|\s)[A-Za-z][a-z']+\s+[a-z]+\b", span)
        if is_prose and words[0] not in COMMANDS and not re.match(r"[-<]|\S*[/=]", span):
            yield " ".join(words)


def occurs(quotation, source):
    for pattern, template in TEMPLATES.items():
        if word := re.fullmatch(pattern, quotation):
            return template in source and f'"{word[1]}"' in source
    return all(part.strip(" :;,.") in source for part in re.split(VARIABLE, quotation))


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_each_quoted_message_occurs_in_the_source(page, source):
    quoted = set(quotations(page.read_text())) - NOT_OURS
    assert [text for text in quoted if not occurs(text, source)] == []


def test_an_outdated_quotation_is_found(source):
    page = "Run `p2pkv ring show`. It says `all is\nwell`, or `n1 is not asked for now`."
    assert [occurs(text, source) for text in quotations(page)] == [True, False]
