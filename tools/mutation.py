"""Measure how many of a random sample of cosmic-ray's mutants the unit tests detect.

    .venv/bin/pip install --target /tmp/cosmic-ray cosmic-ray
    PYTHONPATH=/tmp/cosmic-ray .venv/bin/python tools/mutation.py /tmp/mutants tests/unit/core tests/unit/controller

The first run copies the checkout to the scratch directory and records the lines that each test executes. Later runs
reuse that copy. Each mutant runs only the tests that execute its line, quickest first.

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


def find_exclusions(source):
    """Yield the start and end of each type annotation and ``@dataclass`` argument."""
    for node in ast.walk(ast.parse(source)):
        is_dataclass = isinstance(node, ast.Call) and ast.unparse(node.func) == "dataclass"
        parts = node.keywords if is_dataclass else (getattr(node, "annotation", None), getattr(node, "returns", None))
        for part in filter(None, parts):
            yield (part.lineno, part.col_offset), (part.end_lineno, part.end_col_offset)


def list_mutants(seed):
    """Return one random mutant for each place in the source, in random order."""
    classes = map(plugins.get_operator, sorted(plugins.operator_names()))
    operators = [each() for each in classes if not each.arguments()]
    places = defaultdict(list)
    for path in sorted(path for package in PACKAGES for path in Path(package).glob("*.py")):
        source = path.read_text()
        nodes, excluded = list(ast_nodes(get_ast(source))), list(find_exclusions(source))
        for operator in operators:
            for occurrence, span in enumerate(span for node in nodes for span in operator.mutation_positions(node)):
                if not any(start <= span[0] < end for start, end in excluded):
                    places[path, span].append((path, span[0][0], operator, occurrence))
    generator = random.Random(seed)
    return generator.sample([generator.choice(places[place]) for place in sorted(places)], len(places))


def select_tests(path, line, durations):
    """Return the tests that execute a line or, if it runs on import, its module. Return all if there are none."""
    data = CoverageData()
    data.read()
    contexts = data.contexts_by_lineno(str(path.resolve()))
    found = set(contexts.get(line, ())) - {""} or set().union(*contexts.values()) - {""}
    tests = {context.rpartition("|")[0] for context in found or data.measured_contexts() - {""}}
    return sorted(tests, key=lambda test: (durations.get(test, 0), test))


def run_tests(tests):
    """Run tests in a child process, until one fails. Return ``survived``, ``killed`` or ``timeout``."""
    if pid := os.fork():
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        return {0: "survived", -signal.SIGXCPU: "timeout"}.get(code, "killed")
    for descriptor in (1, 2):
        os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)
    # Unlike a timeout, a CPU limit does not depend on the machine's load.
    resource.setrlimit(resource.RLIMIT_CPU, (MAX_CPU_SECS, MAX_CPU_SECS + 1))
    resource.setrlimit(resource.RLIMIT_AS, (MAX_MEMORY_BYTES, MAX_MEMORY_BYTES))
    # pytest imports every selected file first, so begin with a small batch.
    batches = filter(None, (tests[:10], tests[10:]))
    os._exit(any(pytest.main(["-x", "--tb=no", "-p", "no:cacheprovider", *batch]) for batch in batches))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scratch", type=Path, help="directory for the copy that is mutated")
    parser.add_argument("tests", nargs="*", help="pytest's arguments, for the first run")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--mutants", type=int, nargs="+", default=range(150), help="numbers to try (default: 0 to 149)")
    options = parser.parse_args()
    if not options.scratch.exists():
        shutil.copytree(".", options.scratch, ignore=shutil.ignore_patterns(".*", "__pycache__"))
        arguments = [*(f"--cov={package}" for package in PACKAGES), "--cov-context=test", "--cov-fail-under=0"]
        command = [sys.executable, "-m", "pytest", *arguments, "--durations=0", "--durations-min=0", *options.tests]
        output = subprocess.check_output(command, cwd=options.scratch)
        (options.scratch / "baseline.txt").write_bytes(output)
    os.chdir(options.scratch)
    times = re.findall(r"^([0-9.]+)s call +(.*)", Path("baseline.txt").read_text(), re.MULTILINE)
    durations = {test: float(secs) for secs, test in times}
    sys.path.insert(0, os.getcwd())
    sys.dont_write_bytecode = True
    for module in ("tests", "klein", "twisted.trial.unittest", "twisted.internet.testing", "hypothesis.stateful"):
        importlib.import_module(module)
    settings.register_profile("no shrinking", phases=(Phase.explicit, Phase.generate))
    settings.load_profile("no shrinking")

    mutants, results = list_mutants(options.seed), Counter()
    selections = {number: select_tests(*mutants[number][:2], durations) for number in options.mutants}
    if run_tests(sorted(set().union(*selections.values()))) != "survived":
        sys.exit("the tests fail without a mutation; fix them first")
    for number in options.mutants:
        path, line, operator, occurrence = mutants[number]
        source = path.read_text()
        mutated = mutate_code(source, operator, occurrence)
        shutil.rmtree(path.parent / "__pycache__", ignore_errors=True)
        try:
            path.write_text(mutated)
            result = run_tests(selections[number])
        finally:
            path.write_text(source)
        results[result] += 1
        print(number, result, f"{path}:{line}", type(operator).__name__, mutated.splitlines()[line - 1].strip())
    print(f"{dict(results)}, of {len(mutants)} places")


if __name__ == "__main__":
    main()
