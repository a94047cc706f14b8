# Targets create .venv on demand and update it when the dependencies change.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check
PINNED := --require-hashes --constraint constraints.txt
# Print the runtime dependencies, one per line.
NEEDS := $(BIN)/python tools/requirements.py
# Expand to "yes" if the argument is a supported Python.
is_supported = $(shell $(1) -c 'import sys; sys.exit(sys.version_info < (3, 10))' 2>/dev/null && echo yes)
CHECK_PYTHON = $(if $(call is_supported,$(PYTHON)),,$(error $(PYTHON) is missing or older than Python 3.10; \
	name another, as in: $(strip make $(MAKECMDGOALS)) PYTHON=python3.15))
# venv never replaces the links to an earlier Python. Unlike --clear, removing them keeps what the user has installed.
CREATE_VENV = rm -f $(BIN)/python $(BIN)/python3 $(BIN)/python3.* && $(PYTHON) -m venv $(VENV)
# An environment that uv has created has no pip.
REUSE_VENV = ($(BIN)/python -m pip --version || $(BIN)/python -m ensurepip) >/dev/null 2>&1

# Without bytecode caches, every worker and every child process compiles the project again.
unexport PYTHONDONTWRITEBYTECODE

# Keep each test class on one worker, because its tests may share a process.
PYTEST := $(BIN)/python -m pytest --dist loadscope
# The tests in these directories use no subprocesses or sockets.
UNIT := tests/unit tests/project tests/compat tests/simulation
# The paths of `make test`.
QUICK := $(shell sed -n '/^testpaths/,/]/p' pyproject.toml | grep -o 'tests/[^"]*')
# These files cover all of the core. The state machines are left out, because tracing makes a test twice as slow.
TRACED := $(shell find $(addprefix tests/unit/,core channels controller coordinator logs) tests/simulation \
	-name 'test_*.py' ! -name 'test_*machine.py' | sort)
BENCHMARKS := $(basename $(notdir $(shell grep -l '= BenchmarkParser' benchmarks/*.py)))
# These start many processes with torch, even at their smallest size.
SLOW_BENCHMARKS := flodl goodput hangs probe restart restart_spare restore resume
SMOKE_BENCHMARKS := $(filter-out $(if $(filter 1,$(FULL)),,$(SLOW_BENCHMARKS)),$(BENCHMARKS))
# `make help` lists these first.
COMMON := demo unit check test test-portable test-full docs clean

.PHONY: help unit test test-full test-portable test-slow test-limits test-system test-coverage test-torch test-fresh test-stranger fuzz simulation chaos stress network nccl gpu gpu-stand-ins differential frameworks slurm apptainer kubernetes ssh diagnosis diagnosis-ci diagnosis-pythons demo docs check peers torch-env framework-env resume-env torch torch-versions trainer-versions environments environment-lowest environment-newest flodl-build flodl trial bench bench-smoke figures constraints audit dist clean

## Run the tests that need no processes or sockets (the default).
unit: $(VENV)/ready
	$(PYTEST) -n auto $(UNIT)

## Run the quick tests.
# They are what pytest runs by default; see pyproject.toml and tests/conftest.py.
# `make test test-full` runs each test once: it leaves the traced files to test-coverage.
test: $(VENV)/ready
	$(PYTEST) $(addprefix --ignore=,$(if $(filter test-full,$(MAKECMDGOALS)),$(TRACED)))

## Run test-portable, test-slow and test-limits.
# The limits come last, so that no other test competes with them.
test-full: $(VENV)/ready
	$(MAKE) --jobs=1 --keep-going --no-print-directory IGNORED='$$(TRACED)' test-portable test-slow test-limits

## Run the other tests that must pass on any machine.
test-portable: $(VENV)/ready
	$(PYTEST) -n 4 $(filter-out $(QUICK),$(UNIT)) tests/loopback $(addprefix --ignore=,$(QUICK) $(IGNORED))

## Run test-system, test-coverage and test-torch.
test-slow: $(VENV)/ready
	$(MAKE) --jobs=3 --keep-going --output-sync=target --no-print-directory test-system test-coverage test-torch

## Check the limits on elapsed time and resident memory, one test at a time.
test-limits: $(VENV)/ready
	$(PYTEST) -n 0 tests/system/limits

## Run the slow process tests.
test-system: $(VENV)/ready
	$(PYTEST) -n 3 tests/real/chaos tests/system --ignore=tests/system/limits

## Check the branch coverage of flodl_tw/core.
test-coverage: $(VENV)/ready
	@$(PYTEST) $(TRACED) --cov

## Test with real PyTorch, if it is available.
test-torch: $(VENV)/ready
	$(PYTEST) tests/real/torch

## Run the main process tests without the fork server.
# Forked test processes skip interpreter teardown and have extra modules loaded, which can hide a missing import.
test-fresh: $(VENV)/ready
	FRESH_PROCESSES=1 $(PYTEST) -n 2 \
		$(wildcard $(foreach place,loopback/* system/* real/torch,$(patsubst %,tests/$(place)/test_%.py,launch hangs failover))) \
		tests/loopback/launch/test_console.py tests/loopback/launch/test_node.py

## Run test from the sdist, on an imitation of someone else's machine. FULL=1 adds test-portable.
# Needs root, micromamba and nftables.
test-stranger: $(VENV)/ready
	tools/stranger.sh

## Run the flood and property tests with 100 times the input and a random seed.
# Takes over an hour; HOSTILE=10 is faster.
fuzz: $(VENV)/ready
	HOSTILE=$(or $(HOSTILE),100) $(PYTEST) -n auto -o faulthandler_timeout=7200 \
		tests/unit/hostile $$(grep -rl --include='test_*.py' '^from hypothesis' tests)

## Check the guarantees in seeded jobs on a fake clock. SEED=N RUNS=1 repeats one job.
simulation: $(VENV)/ready
	$(BIN)/python -m tests.simulation --runs $(or $(RUNS),20000) $(if $(SEED),--seed $(SEED))

## Check the guarantees with real processes. SEED=N RUNS=1 repeats one job.
# Its outages need nftables and network namespaces.
chaos: $(VENV)/ready
	$(BIN)/python -m tests.real.chaos --runs $(or $(RUNS),200) --jobs $(or $(JOBS),8) $(if $(SEED),--seed $(SEED))

## Send the probe REQUESTS requests in each of several healthy programs and Pythons.
# Needs micromamba and gcc.
stress: framework-env
	$(BIN)/python -m tests.real.stress $(if $(REQUESTS),--requests $(REQUESTS))

## Test firewalls, wrong interfaces and outages, with real gloo in network namespaces. FULL=1 adds the slow cases.
# Needs nftables. The outage tests mostly wait, so each of those that always run has its own worker.
network: torch-env
	NETWORK_TESTS=1 $(PYTEST) -n 2 --dist load tests/real/torch/test_network.py
	NETWORK_TESTS=1 $(PYTEST) -n 12 --dist load --maxschedchunk 1 tests/real/outages

## Test torch's NCCL process groups on a simulated device. FULL=1 adds torch 2.6.
# Needs gcc.
nccl: torch-env
	NCCL_TESTS=1 $(PYTEST) -n 2 tests/real/nccl

## Check the product on this machine's NVIDIA GPU, with the torch of PYTHON. CASES="hang-* crash-*" selects some.
# That Python needs flodl-tw's dependencies. This target downloads nothing, and keeps the jobs' output in gpu-results.
gpu:
	$(CHECK_PYTHON)
	set -f; $(PYTHON) -m tools.gpu $(CASES)

## Run the cases of `make gpu` on the simulated device and with Gloo.
# Needs what torch-env needs. With more jobs than cores, a spinning rank could get too little CPU time to be noticed.
gpu-stand-ins: $(VENV)/ready
	set -f; $(BIN)/python -m tools.gpu --stand-ins $(CASES)

## Compare the same jobs under real torchrun and under `flodl-tw launch`. FULL=1 adds torch 2.6 and more outages.
# Needs nftables and network namespaces. The outages mostly wait, so they get a third worker.
differential: torch-env
	DIFFERENTIAL_TESTS=1 $(PYTEST) -n 3 tests/real/differential

## Crash and stop the examples and TRL, with real FSDP2, Trainer and Lightning. FULL=1 adds more tools and faults.
# Needs g++, ninja and what torch-env needs. FULL=1 also downloads three pretrained models.
# Several tests wait for a timeout, so they get a third worker.
frameworks: resume-env
	FRAMEWORK_TESTS=1 $(PYTEST) --dist load --maxschedchunk 1 -n 3 tests/real/frameworks tests/real/resume

## Score the final message of each job in the fault corpus beside torchrun's.
# Needs gcc. It skips the cases whose namespaces, cgroup or /dev/fuse it cannot use, and says so.
diagnosis: $(VENV)/ready
	$(BIN)/python -m tests.real.diagnosis --torchrun --jobs 2

## Score only the launcher's messages, on a subset of the corpus.
diagnosis-ci: $(VENV)/ready
	$(BIN)/python -m tests.real.diagnosis --ci --jobs 3

## Run the cases of diagnosis-ci with ranks in conda-forge's Python 3.12 and 3.14.
# Needs micromamba, and what diagnosis needs. Each Python takes 2 GB in the cache.
diagnosis-pythons: $(VENV)/ready
	$(BIN)/python -m tests.real.diagnosis --ci --jobs 3 --python 3.12
	$(BIN)/python -m tests.real.diagnosis --ci --jobs 3 --python 3.14

## Train through a crash and a hang.
# Unless the development tools are already there, install only what the job needs.
demo: $(or $(wildcard $(VENV)/ready),$(VENV)/runtime)
	@$(BIN)/python -m tools.demo

## Regenerate the documentation tables that come from code.
docs: $(VENV)/ready
	$(BIN)/python docs/generate_options.py
	$(BIN)/python -m docs.generate_tables
	$(BIN)/python -m benchmarks.report --render

## Check formatting, lint and types.
check: $(VENV)/ready
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy

## Test with the real fdl.
# Needs cargo.
peers: $(VENV)/ready
	$(BIN)/python tools/check_fdl.py

## Install the PyTorch environments.
# Once these environments exist, `make test-full` also runs the torch tests.
# Needs gcc and, from Python 3.14 on, micromamba: an old torch has no wheel for those, so it gets Python 3.11.
torch-env: $(VENV)/ready
	$(BIN)/python -m tools.torch_env

## Install the training frameworks.
framework-env: $(VENV)/ready
	$(BIN)/python -m tools.framework_env

## Also install an old transformers and TRL. FULL=1 adds the other fine-tuning tools.
resume-env: framework-env
	$(BIN)/python -m tools.trainer_env
	$(BIN)/python -m tools.tuning_env $(if $(filter 1,$(FULL)),,trl trl-extended)

## Test a current and an old PyTorch without the fork server.
torch: torch-env
	FRESH_PROCESSES=1 ALL_TORCHRUN_LINES=1 $(PYTEST) -n 2 -rs tests/real/torch

## Run a few tests on each supported minor version of PyTorch. VERSIONS="2.8.0 2.9.1" and SUITE=nccl select some.
# Needs Python 3.11 or later, and what torch-env needs. It takes up to an hour on two cores, and needs 4 GB in the
# cache. Before it builds an environment there, it removes the last one that it built, but not those of torch-env.
torch-versions: $(VENV)/ready
	$(BIN)/python -m tests.real.versions $(if $(SUITE),--suite $(SUITE)) $(VERSIONS)

## Test the corrections to Trainer on each minor version of transformers. VERSIONS="4.51.3 5.3.0" selects some.
# Needs what torch-env needs. Each version takes about two minutes on two cores, and 300 MB in the cache.
trainer-versions: $(VENV)/ready
	$(BIN)/python -m tests.real.resume $(VERSIONS)

## Test the wheel on conda-forge's Python. FULL=1 adds the slow tests.
# Needs micromamba. TESTS replaces pytest's arguments: TESTS="tests -n 2" is the whole suite.
environments:
	$(MAKE) --jobs=2 --keep-going --output-sync=target --no-print-directory environment-lowest environment-newest

## Test the wheel in only this environment.
environment-lowest environment-newest: environment-%:
	$(CHECK_PYTHON)
	$(PYTHON) -m tools.environments $* $(TESTS)

## Build fdl and examples/flodl into the cache. The first build takes several minutes.
flodl-build: $(VENV)/ready
	$(BIN)/python tools/flodl_build.py
	$(BIN)/python -c 'from tools.check_fdl import built; built()'

## Train the flodl example in network namespaces.
# Needs Rust 1.100. Other targets skip these tests; here a missing prerequisite is a failure.
flodl: flodl-build
	FLODL_TESTS=1 $(PYTEST) -n 2 tests/real/flodl

## Run jobs on a real Slurm in namespaces. FULL=1 adds the slow cases. SLURM=24.11 uses that release, with cgroups.
# Needs root. The machine's own Slurm comes from tests/real/slurm/install.sh; SLURM=24.11 instead needs Debian and cgroup v1.
# Each test has its own cluster and mostly waits.
slurm: torch-env framework-env
	$(if $(SLURM),$(BIN)/python -m tests.real.slurm.releases $(SLURM))
	SLURM_TESTS=$(or $(SLURM),1) $(PYTEST) --dist load --maxschedchunk 1 -n 5 tests/real/slurm

## Stop and crash jobs in conda-forge's Apptainer, also on the Slurm that `make slurm` would use.
# Needs micromamba, /dev/fuse, user namespaces, and what `make slurm` needs. It builds its own image.
apptainer: framework-env
	$(BIN)/python -m tests.real.apptainer.image
	$(if $(SLURM),$(BIN)/python -m tests.real.slurm.releases $(SLURM))
	APPTAINER_TESTS=1 SLURM_TESTS=$(or $(SLURM),1) $(PYTEST) --dist load --maxschedchunk 1 -n 3 tests/real/apptainer

## Apply the manifests to a real Kubernetes in namespaces. FULL=1 adds the slow cases.
# Needs Debian, root, micromamba and nftables. Without cgroup v1, it skips and says so.
# The first run downloads the cluster's programs.
kubernetes: torch-env
	$(BIN)/python -m tests.real.kubernetes

## Start jobs through the real sshd in namespaces. FULL=1 adds the slow cases.
# Needs root, OpenSSH, tcsh, fish and Rust. Each test has its own hosts, and many wait for a timeout.
ssh: torch-env flodl-build
	SSH_TESTS=1 $(PYTEST) --dist load --maxschedchunk 1 -n 6 tests/real/ssh

## Run the tests of test and test-full under Twisted's runner, one at a time.
trial: $(VENV)/ready
	$(BIN)/python -m twisted.trial tests

## Benchmark joins. AGAINST="REV ..." interleaves git revisions in the same run.
bench: $(VENV)/ready
	$(BIN)/python -m benchmarks.join --against "$(AGAINST)"

## Run the benchmarks at their smallest size, without judging times. FULL=1 adds those that train.
# bench-smoke-NAME runs one. Needs root, nftables, Chromium, HAProxy, OpenSSH and Rust.
bench-smoke: framework-env flodl-build
	$(MAKE) --jobs=3 --keep-going --output-sync=target --no-print-directory $(addprefix bench-smoke-,$(SMOKE_BENCHMARKS))

bench-smoke-%: $(VENV)/ready
	timeout 1200 $(BIN)/python -m benchmarks.$* --smoke </dev/null

## Measure the tables of docs/performance.md and benchmarks/README.md.
# Needs an idle machine, nftables and network namespaces. SECTIONS="joins store" measures only those.
figures: $(VENV)/ready
	$(BIN)/python -m benchmarks.report $(SECTIONS)

## Build an sdist, a wheel and an SBOM in dist/.
dist: $(VENV)/ready
	$(PIP) --group release
	$(BIN)/python -m build
	$(BIN)/python -m venv --clear --without-pip dist/installed
	$(NEEDS) >$(VENV)/needs
	$(BIN)/python -m pip --python dist/installed/bin/python install --quiet $(PINNED) --requirement $(VENV)/needs
	$(BIN)/cyclonedx-py environment --pyproject pyproject.toml --output-reproducible \
		--output-file dist/flodl-tw.cdx.json dist/installed/bin/python
	rm -r dist/installed

# Install hash-pinned dependencies, then the checkout. Upgrade pip first: old versions ignore hashes in constraints.
$(VENV)/ready: TOOLS := --group test --group check
$(VENV)/runtime: TOOLS := hatchling editables
$(VENV)/ready $(VENV)/runtime: pyproject.toml constraints.txt
	@$(if $(call is_supported,$(BIN)/python),$(REUSE_VENV) ||,$(CHECK_PYTHON)) ($(CREATE_VENV))
	$(PIP) --upgrade "$$(grep -o '^pip==[0-9.]*' constraints.txt)"
	$(NEEDS) >$(VENV)/needs
	$(PIP) $(PINNED) --requirement $(VENV)/needs $(TOOLS)
	$(PIP) --no-deps --no-build-isolation --editable .
	touch $@

## Regenerate the pins after changing dependencies, or to upgrade them.
constraints: $(VENV)/ready
	$(PIP) --group release
	echo pip | $(BIN)/uv pip compile - pyproject.toml --group test --group check --universal --python-version 3.10 \
		--upgrade --generate-hashes --no-emit-index-url --no-annotate --no-header --output-file constraints.txt

## Check the pinned dependencies for known vulnerabilities.
audit: $(VENV)/ready
	$(PIP) --group release
	$(BIN)/pip-audit --strict --disable-pip --require-hashes --requirement constraints.txt

## Remove .venv, dist and the checkout's test and lint caches.
clean:
	rm -rf $(VENV) dist gpu-results _trial_temp* .coverage .pytest_cache .mypy_cache .ruff_cache

## List the targets.
# A target's summary is the line above it that starts with ##.
help:
	@awk -F: -v common='$(COMMON)' ' \
		function show(name) { if (!shown[name]++) printf "  %-20s%s\n", name, summaries[name] } \
		/^## / { summary = substr($$0, 4) } \
		/^[a-z]/ && summary { \
			count = split($$1, names, " "); \
			for (i = 1; i <= count; i++) { targets[++total] = names[i]; summaries[names[i]] = summary } \
			summary = "" \
		} \
		END { \
			print "Common targets:"; \
			count = split(common, names, " "); \
			for (i = 1; i <= count; i++) show(names[i]); \
			print "\nOther targets (their comments in the Makefile say what they need):"; \
			for (i = 1; i <= total; i++) show(targets[i]) \
		}' Makefile
