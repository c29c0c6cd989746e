"""Runs unit tests against a sample of mutmut's mutants. Start it with scripts/test-mutations.

mutmut's own runner mutates only functions, so it would skip tables such as the permissions. Here,
the tests are collected once, and a forked process swaps in the code of each mutated function. A
mutant outside a function takes effect at import, so it is written to the file for a new pytest run.
"""

import argparse
import contextlib
import difflib
import gc
import importlib.util
import multiprocessing
import os
import random
import resource
import signal
import sys
import time
from collections import Counter, defaultdict
from pathlib import Path
from types import CodeType, FunctionType
from typing import NamedTuple

TESTS = {
    "replication": [
        "server/replicas/test_replication.py",
        "server/replicas/test_state_machine.py",
        "server/replicas/test_local_replicas.py",
        "server/replicas/test_replicator.py",
        "server/replicas/test_restarting_members.py",
        "server/replicas/test_quorum_leases.py",
        "server/replicas/test_snapshot_receiver.py",
        "server/replicas/test_copier.py",
        "transcripts",
    ],
    "ring": ["test_ring.py"],
    "cluster.membership.fencing": [
        "cluster/membership/test_fencing.py",
        "cluster/metadata/test_voting.py",
    ],
    "cluster.membership.read_leases": ["cluster/membership/test_read_leases.py"],
    "cluster.membership.hot_leases": ["cluster/membership/test_hot_leases.py"],
    "server.replicas.quorum_leases": ["server/replicas/test_quorum_leases.py"],
    "calls.operations.retries": [
        "calls/operations/test_retries.py",
        "calls/operations/test_routing.py",
        "calls/operations/test_operations.py",
        "calls/operations/test_copies_for_clients.py",
        "calls/operations/test_hedging.py",
        "calls/operations/test_near_cache.py",
    ],
    "protocol.permissions": ["protocol/test_permissions.py"],
    "adapters.keys": ["adapters/test_adapter_keys.py", "adapters/test_homes.py"],
}
"""The unit tests of each module, below tests/."""


def parse_options():
    parser = argparse.ArgumentParser(prog="scripts/test-mutations")
    add = parser.add_argument
    add("modules", nargs="*", default=list(TESTS), help=f"default: {' '.join(TESTS)}")
    add("--sample", type=int, default=60, help="mutants per module (default: 60)")
    add("--seed", type=int, default=0, help="selects the sample")
    add("--only", type=int, nargs="+", metavar="NUMBER", help="test these mutants, not a sample")
    add("--tests", nargs="+", metavar="PATH", help="run these instead of the module's unit tests")
    add("--budget", type=float, default=3, help="CPU seconds of tests per mutant (default: 3)")
    options = parser.parse_args()
    if Path("scripts").exists():
        parser.error("this program edits the source, so start it with scripts/test-mutations")
    if not options.tests and (unknown := set(options.modules) - set(TESTS)):
        parser.error(f"--tests is required for {', '.join(sorted(unknown))}")
    return options


# The options come before the other imports, so that --help works before anything is installed.
# ruff: noqa: E402
if __name__ == "__main__":
    OPTIONS = parse_options()

import coverage
import hypothesis
import libcst as cst
import pytest
from libcst.metadata import MetadataWrapper, PositionProvider
from mutmut.mutation.mutators import mutation_operators

REDUNDANT_OPERATORS = {"string.lower", "string.upper"}  # string.wrap changes the same strings.
PASSED, FAILED = 0, 10


class Mutant(NamedTuple):
    number: int
    source: str
    lines: range | None
    """A test must run one of these lines to reach the mutant. None outside a function."""


class Replace(cst.CSTTransformer):
    """Like ``deep_replace``, but visits only the path to the node, which is much faster."""

    def __init__(self, path, new):
        self.path, self.new = path, new

    def on_visit(self, node):
        return node in self.path

    def on_leave(self, original, updated):
        return self.new if original is self.path[-1] else updated


def mutations(*path):
    """Yields the path to each node that can be mutated, with its replacement."""
    node = path[-1]
    if isinstance(node, cst.Annotation | cst.Decorator):
        return
    for node_type, name, operator in mutation_operators:
        if isinstance(node, node_type) and name not in REDUNDANT_OPERATORS:
            yield from ((path, new) for new in operator(node))
    for child in node.children:
        yield from mutations(*path, child)


def sample(source, options):
    tree = cst.parse_module(source)
    positions = MetadataWrapper(tree, unsafe_skip_copy=True).resolve(PositionProvider)
    found = list(mutations(tree))
    shuffled = random.Random(options.seed).sample(range(len(found)), len(found))
    mutants = []
    for number in sorted(options.only or shuffled[: options.sample]):
        path, new = found[number]
        span = positions[next(n for n in reversed(path) if isinstance(n, cst.BaseStatement))]
        in_function = any(isinstance(n, cst.FunctionDef) and n.body in path for n in path)
        lines = range(span.start.line, span.end.line + 1) if in_function else None
        mutants.append(Mutant(number, tree.visit(Replace(path, new)).code, lines))
    return mutants, len(found)


def named_code(code):
    """Yields the code of a module's classes, functions and methods, in the order of the source."""
    for constant in code.co_consts:
        if isinstance(constant, CodeType) and "<" not in constant.co_qualname:
            yield constant
            yield from named_code(constant)


def forked(function, *arguments):
    """Returns the function's result from a child process, or the exit code if that ended first."""
    reader, writer = multiprocessing.Pipe(duplex=False)
    if not (pid := os.fork()):
        try:
            writer.send(function(*arguments))
        except Exception:
            sys.excepthook(*sys.exc_info())
        finally:
            os._exit(1)
    writer.close()
    result = None
    with reader, contextlib.suppress(EOFError):
        result = reader.recv()
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return code if result is None else result


class Runner:
    """A pytest plugin that replaces the test loop."""

    def __init__(self, file, tests, budget_s):
        self.file, self.tests, self.budget_s = file, tests, budget_s
        self.source = file.read_text()
        self.is_mutated = False
        self.seconds, self.covering = {}, {}

    def with_pytest(self, loop):
        self.loop, self.result = loop, FAILED
        arguments = ["--workers=1", "-m", "not processes and not isolated", "--assert=plain"]
        with open(os.devnull, "w") as null, contextlib.redirect_stdout(null):
            pytest.main([*arguments, "-s", "--timeout=0", *self.tests], [self])
        return self.result

    def pytest_sessionstart(self):
        no_shrinking = hypothesis.Phase.explicit, hypothesis.Phase.generate
        hypothesis.settings.register_profile(
            "mutants", hypothesis.settings(), phases=no_shrinking, report_multiple_bugs=False
        )
        hypothesis.settings.load_profile("mutants")

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session):
        self.items = {item.nodeid: item for item in session.items}
        if not session.testsfailed:
            self.result = self.loop()
        return True

    def pytest_runtest_makereport(self, item, call):
        if call.excinfo and not call.excinfo.errisinstance(pytest.skip.Exception):
            if not self.is_mutated:
                print(f"{item.nodeid}: {call.excinfo.exconly()}", file=sys.stderr)
            os._exit(FAILED)

    def run(self, items):
        """Yields each test's id just before it runs."""
        for item, following in zip(items, [*items[1:], None], strict=False):
            yield item.nodeid
            item.ihook.pytest_runtest_protocol(item=item, nextitem=following)

    def measure(self):
        """Returns each test's CPU time, and the tests that run each line."""
        tracer = coverage.Coverage(data_file=None, include=[str(self.file)], config_file=False)
        tracer.set_option("run:core", "ctrace")  # sys.monitoring does not support contexts.
        times = []
        with tracer.collect():
            for test in self.run(list(self.items.values())):
                tracer.switch_context(test)
                times.append(time.process_time())
        times.append(time.process_time())
        seconds = {test: times[n + 1] - times[n] for n, test in enumerate(self.items)}
        return seconds, tracer.get_data().contexts_by_lineno(str(self.file))

    def run_fastest_first(self, tests):
        end = time.process_time() + self.budget_s
        # A parameter's id may depend on the mutant, so a test may be new.
        seconds = defaultdict(float, self.seconds)
        for test in self.run([self.items[test] for test in sorted(tests, key=seconds.__getitem__)]):
            if time.process_time() > end:
                break
            self.limit(0.5 + 3 * seconds[test])
        self.limit(10)
        return PASSED

    def limit(self, cpu_s):
        """Ends a mutant that loops, hangs or allocates without bound."""
        signal.setitimer(signal.ITIMER_PROF, cpu_s)
        signal.setitimer(signal.ITIMER_REAL, 10 * cpu_s)
        resource.setrlimit(resource.RLIMIT_DATA, (4 << 30, 4 << 30))

    def silence(self):
        self.is_mutated = True
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)

    def test_functions(self, mutants):
        if isinstance(measured := forked(self.measure), int):
            return FAILED
        self.seconds, self.covering = measured
        gc.unfreeze()
        # Copied bytecode may name the original file, so code is compared by value.
        codes = list(named_code(compile(self.source, self.file, "exec")))
        live = [f for f in gc.get_objects() if type(f) is FunctionType and f.__code__ in codes]
        functions = [(function, codes.index(function.__code__)) for function in live]
        gc.freeze()
        return self.seconds, {m: forked(self.test_function, m, functions) for m in mutants}

    def test_function(self, mutant, functions):
        self.silence()
        codes = list(named_code(compile(mutant.source, self.file, "exec")))
        for function, index in functions:
            function.__code__ = codes[index]
        tests = {test for line in mutant.lines for test in self.covering.get(line, ()) if test}
        return self.run_fastest_first(tests)

    def test_import(self, mutant):
        self.silence()
        self.write(mutant.source)
        self.limit(30)
        return self.with_pytest(lambda: self.run_fastest_first(self.items))

    def write(self, source):
        self.file.write_text(source)
        Path(importlib.util.cache_from_source(self.file)).unlink(missing_ok=True)

    def test(self, mutants):
        """Returns each mutant's exit code."""
        # The unchanged source must survive, or a fault of this runner would count as detections.
        control = Mutant(-1, self.source, range(self.source.count("\n") + 1))
        failure = f"These tests fail without a mutant: {' '.join(self.tests)}"
        inner = [control, *(mutant for mutant in mutants if mutant.lines)]
        result = forked(self.with_pytest, lambda: self.test_functions(inner))
        if isinstance(result, int) or result[1].pop(control) != PASSED:
            sys.exit(failure)
        self.seconds, codes = result
        outer = [mutant for mutant in mutants if not mutant.lines]
        if outer and forked(self.test_import, control) != PASSED:
            sys.exit(failure)
        codes |= {mutant: forked(self.test_import, mutant) for mutant in outer}
        self.write(self.source)
        return codes


def test_module(module, options):
    file = Path("p2pkv", *module.split(".")).with_suffix(".py")
    tests = options.tests or [f"tests/{name}" for name in TESTS[module]]
    runner = Runner(file.resolve(), tests, options.budget)
    mutants, total = forked(sample, runner.source, options)
    codes = runner.test(mutants)
    names = {PASSED: "survived", FAILED: "detected"}
    names |= dict.fromkeys((-signal.SIGPROF, -signal.SIGALRM), "timed out")
    counts = Counter()
    for mutant in mutants:
        outcome = names.get(codes[mutant], "crashed")
        counts[outcome] += 1
        if outcome != "detected":
            diff = difflib.unified_diff(runner.source.split("\n"), mutant.source.split("\n"), n=0)
            _, _, hunk, *lines = diff
            line = hunk.split()[1][1:].partition(",")[0]
            print(f"{file}:{line}: mutant {mutant.number} {outcome}", *lines, sep="\n")
    summary = ", ".join(f"{count} {outcome}" for outcome, count in sorted(counts.items()))
    print(f"== {module}: {len(mutants)} of {total} mutants: {summary}", flush=True)


def main(options):
    for module in options.modules:
        test_module(module, options)


if __name__ == "__main__":
    main(OPTIONS)
