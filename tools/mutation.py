"""Measure how many of a random sample of cosmic-ray's mutants the unit tests detect.

    .venv/bin/pip install --target /tmp/cosmic-ray cosmic-ray
    PYTHONPATH=/tmp/cosmic-ray .venv/bin/python tools/mutation.py /tmp/mutants tests/unit/core tests/unit/controller
    PYTHONPATH=/tmp/cosmic-ray .venv/bin/python tools/mutation.py /tmp/mux tests/unit/mux --paths flodl_tw/mux

The first run copies the checkout to the scratch directory and records the lines that each test executes. Later runs
reuse that copy, so name a new directory after changing a test. Each mutant runs only the tests that execute its line,
beginning with the quickest of its own package. A mutant's number depends on the seed, the paths and their source.

A mutant is ``killed`` only if a test or an import fails, and the output names which. A run that reaches the CPU limit
is a ``timeout``, and one that ends in any other way, such as by a signal, is an ``error``.

Coverage does not see the methods that ``@dataclass`` generates, so a test that calls only those is not selected.

The sample has at most one mutant per place in the source, because cosmic-ray has eleven for each arithmetic operator
and most of them crash. Type annotations and the arguments of ``@dataclass`` are not mutated.
"""

import argparse
import ast
import importlib
import os
import random
import re
import resource
import shutil
import signal
import subprocess
import sys
from collections import Counter, defaultdict
from pathlib import Path

import pytest
from cosmic_ray import plugins
from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code
from coverage import CoverageData
from hypothesis import Phase, settings

PACKAGES = ("flodl_tw/core/run", "flodl_tw/core/diagnosis", "flodl_tw/core/failover")
MAX_CPU_SECS = 120
MAX_MEMORY_BYTES = 4 << 30
FAILURE_FILE = Path("failure.txt")


class FailureRecorder:
    """A pytest plugin that writes the name of the failed test or module to ``FAILURE_FILE``."""

    def pytest_runtest_logreport(self, report):
        # After an import fails, the session reports a failure too, without a name.
        if report.failed and report.nodeid:
            FAILURE_FILE.write_text(report.nodeid)

    pytest_collectreport = pytest_runtest_logreport


def find_sources(text):
    """Return the Python files at a path. They are relative to the checkout, so that only its copy is mutated."""
    path = Path(text).resolve()
    sources = list(path.rglob("*.py")) if path.is_relative_to(Path.cwd()) and path.is_dir() else [path]
    if not path.exists():
        problem = "does not exist"
    elif not path.is_relative_to(Path.cwd() / "flodl_tw"):
        problem = "is outside ./flodl_tw"
    elif not any(source.suffix == ".py" for source in sources):
        problem = "has no Python source"
    else:
        return [source.relative_to(Path.cwd()) for source in sources]
    fix = "from the root of the checkout, name a package or a .py file, such as flodl_tw/mux"
    raise argparse.ArgumentTypeError(f"{text!r} {problem}: {fix}")


def find_exclusions(source):
    """Yield the start and end of each type annotation and ``@dataclass`` argument."""
    for node in ast.walk(ast.parse(source)):
        is_dataclass = isinstance(node, ast.Call) and ast.unparse(node.func) == "dataclass"
        parts = node.keywords if is_dataclass else (getattr(node, "annotation", None), getattr(node, "returns", None))
        for part in filter(None, parts):
            yield (part.lineno, part.col_offset), (part.end_lineno, part.end_col_offset)


def list_mutants(sources, seed):
    """Return one random mutant for each place in the source, in random order."""
    classes = map(plugins.get_operator, sorted(plugins.operator_names()))
    operators = [each() for each in classes if not each.arguments()]
    places = defaultdict(list)
    for path in sources:
        source = path.read_text()
        nodes, excluded = list(ast_nodes(get_ast(source))), list(find_exclusions(source))
        for operator in operators:
            for occurrence, span in enumerate(span for node in nodes for span in operator.mutation_positions(node)):
                if not any(start <= span[0] < end for start, end in excluded):
                    places[path, span].append((path, span[0][0], operator, occurrence))
    generator = random.Random(seed)
    return generator.sample([generator.choice(places[place]) for place in sorted(places)], len(places))


def is_near(test, path):
    """Return whether a test is in the directory that mirrors a source file's package."""
    return Path(test.partition("::")[0]).parent == Path("tests/unit", *path.parent.parts[1:])


def select_tests(path, line, durations):
    """Return the tests that execute a line or, if it runs on import, its module. Return all if there are none."""
    data = CoverageData()
    data.read()
    if str(path.resolve()) not in data.measured_files():
        sys.exit(f"{path} was not measured by the first run in {Path.cwd()}: name a new scratch directory")
    contexts = data.contexts_by_lineno(str(path.resolve()))
    found = set(contexts.get(line, ())) - {""} or set().union(*contexts.values()) - {""}
    tests = {context.rpartition("|")[0] for context in found or data.measured_contexts() - {""}}
    return sorted(tests, key=lambda test: (not is_near(test, path), durations.get(test, 0), test))


def run_tests(tests, max_cpu_secs):
    """Run tests in a child process, until one fails. Return ``survived``, ``killed``, ``timeout`` or ``error``."""
    FAILURE_FILE.write_text("")
    if pid := os.fork():
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        if FAILURE_FILE.read_text():
            return "killed"
        return {0: "survived", -signal.SIGXCPU: "timeout"}.get(code, "error")
    for descriptor in (1, 2):
        os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)
    # Unlike a timeout, a CPU limit does not depend on the machine's load.
    resource.setrlimit(resource.RLIMIT_CPU, (max_cpu_secs, max_cpu_secs + 1))
    resource.setrlimit(resource.RLIMIT_AS, (MAX_MEMORY_BYTES, MAX_MEMORY_BYTES))
    # pytest imports every selected file first, so begin with small batches.
    batches = filter(None, (tests[:10], tests[10:100], tests[100:]))
    arguments = ["-x", "--tb=no", "-p", "no:cacheprovider"]
    os._exit(any(pytest.main([*arguments, *batch], [FailureRecorder()]) for batch in batches))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scratch", type=Path, help="directory for the copy that is mutated")
    parser.add_argument("tests", nargs="*", help="pytest's arguments, for the first run")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--mutants", type=int, nargs="+", help="numbers to try (default: the first 150, from 0)")
    parser.add_argument(
        "--paths", type=find_sources, nargs="+", help=f"packages or files to mutate (default: {' '.join(PACKAGES)})"
    )
    parser.add_argument("--max-cpu-secs", type=int, default=MAX_CPU_SECS, help="for each mutant (default: %(default)s)")
    options = parser.parse_args()
    sources = sorted(set().union(*(options.paths or map(find_sources, PACKAGES))))
    if not options.scratch.exists():
        shutil.copytree(".", options.scratch, ignore=shutil.ignore_patterns(".*", "__pycache__"))
        packages = sorted({source.parent for source in sources})
        arguments = [*(f"--cov={package}" for package in packages), "--cov-context=test", "--cov-fail-under=0"]
        command = [sys.executable, "-m", "pytest", *arguments, "--durations=0", "--durations-min=0", *options.tests]
        baseline = subprocess.run(command, cwd=options.scratch, stdout=subprocess.PIPE, text=True)
        if baseline.returncode:
            shutil.rmtree(options.scratch)
            sys.exit(f"{baseline.stdout[-2000:]}\nthe tests fail without a mutation; check their paths, or fix them")
        (options.scratch / "baseline.txt").write_text(baseline.stdout)
    elif not (options.scratch / "baseline.txt").exists():
        parser.error(f"{options.scratch} is not the copy of an earlier run: name a directory that does not exist")
    elif options.tests:
        print(f"using the tests of the first run in {options.scratch}; for others, name a new directory")
    os.chdir(options.scratch)
    times = re.findall(r"^([0-9.]+)s call +(.*)", Path("baseline.txt").read_text(), re.MULTILINE)
    durations = {test: float(secs) for secs, test in times}
    sys.path.insert(0, os.getcwd())
    sys.dont_write_bytecode = True
    for module in ("tests", "klein", "twisted.trial.unittest", "twisted.internet.testing", "hypothesis.stateful"):
        importlib.import_module(module)
    settings.register_profile("no shrinking", settings.default, phases=(Phase.explicit, Phase.generate))
    settings.load_profile("no shrinking")

    mutants, results = list_mutants(sources, options.seed), Counter()
    numbers = options.mutants or range(min(150, len(mutants)))
    for number in numbers:
        if not 0 <= number < len(mutants):
            parser.error(f"mutant {number} does not exist in these paths: choose from 0 to {len(mutants) - 1}")
    selections = {number: select_tests(*mutants[number][:2], durations) for number in numbers}
    result = run_tests(sorted(set().union(*selections.values())), max(MAX_CPU_SECS, options.max_cpu_secs))
    if result != "survived":
        sys.exit(f"the tests fail without a mutation ({FAILURE_FILE.read_text() or result}); fix them first")
    for number in numbers:
        path, line, operator, occurrence = mutants[number]
        source = path.read_text()
        mutated = mutate_code(source, operator, occurrence)
        shutil.rmtree(path.parent / "__pycache__", ignore_errors=True)
        try:
            path.write_text(mutated)
            result = run_tests(selections[number], options.max_cpu_secs)
        finally:
            path.write_text(source)
        results[result] += 1
        print(number, result, f"{path}:{line}", type(operator).__name__, mutated.splitlines()[line - 1].strip())
        if result == "killed":
            print("    by", FAILURE_FILE.read_text())
    print(f"{dict(results)}, of {len(mutants)} places")


if __name__ == "__main__":
    main()
