"""The pytest plugin that lists why tests were skipped. ``-rs`` repeats a reason for each test."""

from collections import defaultdict
from pathlib import Path

FILES_SHOWN = 3


def pytest_terminal_summary(terminalreporter) -> None:
    files_by_reason = defaultdict(list)
    for report in terminalreporter.stats.get("skipped", ()):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        files_by_reason[reason].append(Path(report.fspath).name)
    if files_by_reason:
        terminalreporter.section("skipped tests")
    for reason, files in sorted(files_by_reason.items(), key=lambda pair: -len(pair[1])):
        names = sorted(set(files))
        more = f" and {len(names) - FILES_SHOWN} more" if len(names) > FILES_SHOWN else ""
        terminalreporter.line(f"{len(files):4} {reason} ({', '.join(names[:FILES_SHOWN])}{more})")
