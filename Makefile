# `make install`, `make demo` and `make test` need Python (with venv) and make, but no compiler.
# They download from the package index that pip and uv are configured for. Without the Python that
# .python-version names, install.py fetches it.

.DEFAULT_GOAL := help
.NOTPARALLEL:
.PHONY: help setup fetch install uninstall demo test test-rest test-all test-windows test-gpu durations lint format long soak rehearsal sim conformance fuzz bench bench-latency profile peers bench-sandbox bench-attack lock check-wheels release release-check clean

VENV := .venv
BIN := $(VENV)/bin
UV := $(BIN)/uv
VERSION := $(shell cat .python-version)
# Tried in this order; `make PYTHON=/path/to/python setup` names one.
PYTHON := python$(VERSION) python3
# Further arguments for pytest or the demo, as in `make test ARGS="-x -k certificate"`.
ARGS :=

export PIP_DISABLE_PIP_VERSION_CHECK := 1
export UV_PYTHON_DOWNLOADS ?= manual
# Container images often set this. Without cached bytecode every node process compiles libp2p again,
# which takes several times as long as the rest of its start.
unexport PYTHONDONTWRITEBYTECODE

# Wheels only. These two, which libp2p needs, are published as sources only; both are pure Python
# and are built with the pinned setuptools.
ONLY_WHEELS := --only-binary :all: --no-binary varint --no-binary python-baseconv

help:
	@echo 'make install       install p2pfleet into PREFIX (default: ~/.local)'
	@echo 'make uninstall     remove it; data folders are kept'
	@echo 'make demo          run a job on a local network of real processes'
	@echo 'make test          lint, types and the quick tests'
	@echo 'make test-all      everything that CI runs (make test, then make test-rest)'
	@echo 'make test-windows  the tests of the Windows port, under Wine'
	@echo 'make test-gpu      the tests of the native GPU, on a card (DEVICE=cuda) or the processor'
	@echo 'make durations     keep the times of the last test-all; they order the test files'
	@echo 'make lint          ruff, mypy, import-linter, the ceiling of branches and TypeScript only'
	@echo 'make format        apply the fixes and the format of ruff'
	@echo 'make long          the tests that are too slow for CI, stalest first (MINUTES=60 ARGS=tests/sim)'
	@echo 'make soak          8 nodes under load for half an hour'
	@echo 'make rehearsal     a whole project with real models and mishaps; needs root (SEED=0)'
	@echo 'make sim           all simulator scenarios, twice (SEEDS=20)'
	@echo 'make conformance   the ONNX operator tests, through the sandbox'
	@echo 'make fuzz          mutated models, through the sandbox (SEED=0 SECONDS=60)'
	@echo 'make bench         benchmarks; over three hours (ARGS="--only tiny,idle")'
	@echo 'make bench-latency the tests with limits on real time; needs a quiet machine'
	@echo 'make bench-sandbox sandbox overhead'
	@echo 'make bench-attack  the cost of hostile peers to honest nodes'
	@echo 'make profile       profile a volunteer and a publisher'
	@echo 'make lock          regenerate the pins in requirements/ (UPGRADE=1: newest versions)'
	@echo 'make release-check the previous release, the tutorial, a host and the installation'
	@echo 'make release       build the wheel and copy its requirements to dist/'
	@echo 'make setup         create the development environment in .venv'
	@echo 'make fetch         download the programs and packages that tests need into .cache'
	@echo 'make clean         remove .venv, caches and build output'

# ---- set-up ----------------------------------------------------------------------------------

setup: $(VENV)/.stamp

FITS := import sys, venv, ensurepip; sys.exit(not sys.version.startswith("$(VERSION)."))

# With the first Python that starts; install.py looks for another if that one does not fit.
installer = for python in $(PYTHON); do \
	    "$$python" -c '' 2>/dev/null && exec "$$python" install.py $(1); \
	done; echo 'No Python was found (tried: $(PYTHON)). Install Python $(VERSION), or name one:' >&2; \
	echo '    make PYTHON=/path/to/python $(or $(MAKECMDGOALS),setup)' >&2; exit 1

$(VENV)/.tools: requirements/build.txt .python-version
	@if ! { $(BIN)/python -c '$(FITS)' && $(BIN)/python -m pip --version; } >/dev/null 2>&1; then \
	    for python in $(PYTHON) ''; do "$$python" -c '$(FITS)' >/dev/null 2>&1 && break; done; \
	    [ -n "$$python" ] || python=$$($(call installer,--prefix .cache/python --print-python)) \
	        || exit 1; \
	    echo "Setting up $(VENV) with $$("$$python" --version)"; \
	    "$$python" -m venv --clear $(VENV); \
	fi
	$(BIN)/python -m pip install --quiet --require-hashes --no-deps --only-binary :all: \
	    -r requirements/build.txt
	@touch $@

$(VENV)/.stamp: $(VENV)/.tools requirements/dev.txt pyproject.toml
	$(UV) pip sync --quiet --python $(BIN)/python --require-hashes --no-build-isolation \
	    $(ONLY_WHEELS) requirements/dev.txt
	@# trio-typing, which libp2p imports, brings stubs of a trio years old; mypy would prefer them to
	@# the types of trio itself.
	rm -rf $(VENV)/lib/python3*/site-packages/trio-stubs
	$(UV) pip install --quiet --python $(BIN)/python --no-deps --no-build-isolation --editable .
	@# Sandboxes write no bytecode, so each would compile its modules again.
	$(BIN)/python -m compileall -q p2pfleet
	@touch $@

fetch: $(VENV)/.stamp
	$(BIN)/python -m tests.fetch

# ---- install ---------------------------------------------------------------------------------

install uninstall: export PREFIX ?= $(HOME)/.local

install:
	@$(call installer,--prefix "$$PREFIX" --keep-path)

uninstall:
	@$(call installer,--prefix "$$PREFIX" --uninstall)

# ---- work ------------------------------------------------------------------------------------

demo: $(VENV)/.stamp
	$(BIN)/p2pfleet demo $(ARGS)

RUFF := $(BIN)/ruff check && $(BIN)/ruff format --check
ANALYSE := $(BIN)/mypy && $(BIN)/lint-imports && $(BIN)/python -m tests.complexity

lint: $(VENV)/.stamp
	$(RUFF)
	$(ANALYSE)
	$(BIN)/python -m tests.adapters.browser.typecheck

format: $(VENV)/.stamp
	$(BIN)/ruff check --fix
	$(BIN)/ruff format

# Four groups; each test is in one. `make test` runs QUICK, and `make test-rest` runs SIMULATED (it
# only computes), WAITING (it often waits for processes and timers) and whatever no list names.
QUICK := $(addprefix tests/,e2e/test_main_job.py api cli config core docs evidence local node \
    publishing runtime spec system tables tasks testnet training adapters/meter adapters/store)
SIMULATED := $(addprefix tests/,sim conformance properties core/test_chaos.py core/test_cluster.py \
    core/test_cluster_trust.py sound/test_damage.py)
WAITING := $(addprefix tests/,e2e reuse windows adapters/network interop adapters/store/test_store_crash.py \
    cli/dev/test_testnet.py cli/jobs/test_interrupt_prompt.py node/test_in_browser.py \
    node/tabs/test_browser_on_demand.py native_gpu/test_nodes.py native_gpu/test_commands.py \
    cli/node/test_containers.py cli/node/test_car_setup.py adapters/telemetry api/test_client.py \
    node/tabs/test_devices.py publishing/node/results/test_eviction.py tasks/labels \
    $(patsubst %,tasks/test_%.py,formats input_state parts pdf_texts prompt_pictures prompts \
    several_tables thinking))
# In each process that imports numpy, OpenBLAS's idle threads would spin on the others' cores.
PYTEST = env OPENBLAS_NUM_THREADS=1 $(BIN)/python -m pytest -m 'not long and not soak'
# File by file, so that a file's network starts once. tests/conftest.py puts the slowest first.
BY_FILE := --dist loadfile --no-loadscope-reorder
ignoring = $(addprefix --ignore=,$(1))
# pytest exits with 5 when ARGS select none of a group's tests.
group = { $(PYTEST) --group $(1) $(ARGS) || [ $$? -eq 5 ]; }

# mypy runs beside the tests and reports after them. The third worker fills the others' waits.
test: $(VENV)/.stamp
	$(RUFF)
	$(BIN)/python -m tests.fetch mosquitto
	@mkdir -p build
	{ $(ANALYSE); } >build/lint.log 2>&1 & lint=$$!; \
	$(call group,quick -n 3 $(BY_FILE) $(QUICK) \
	    $(call ignoring,$(SIMULATED) $(filter-out tests/e2e,$(WAITING)))); \
	tests=$$?; wait $$lint; lint=$$?; cat build/lint.log; [ $$lint -eq 0 ] && [ $$tests -eq 0 ]

# The simulations take the time that the downloads and the waiting tests leave. The last group runs
# alone, because it tests the limits and the priority of sandboxes.
test-rest: $(VENV)/.stamp
	@mkdir -p build
	{ nice -n 19 $(PYTEST) --group simulated -n 2 --dist worksteal $(SIMULATED) $(ARGS) \
	    || [ $$? -eq 5 ]; } >build/simulated.log 2>&1 & simulated=$$!; \
	$(BIN)/python -m tests.fetch && \
	$(call group,waiting -n 4 $(BY_FILE) $(WAITING) --ignore=tests/e2e/test_main_job.py); \
	tests=$$?; wait $$simulated; simulated=$$?; cat build/simulated.log; \
	[ $$simulated -eq 0 ] && [ $$tests -eq 0 ]
	$(call group,rest -n 3 $(BY_FILE) $(call ignoring,$(QUICK) $(SIMULATED) $(WAITING)))

test-all: test test-rest

durations: $(VENV)/.stamp
	$(BIN)/python -m tests.durations

# With the long tests; test-rest runs the others. The first line sets up Wine or says what is missing.
test-windows: $(VENV)/.stamp
	$(BIN)/python -m tests.windows.wine --version
	$(BIN)/python -m tests.fetch onnxruntime-web
	$(BIN)/python -m pytest --group windows -n 2 $(BY_FILE) tests/windows $(ARGS)

# ARGS="-m long" runs the converted models of every family instead. P2PFLEET_GPU_PYTHON names another
# Python with PyTorch.
DEVICE := cpu

test-gpu: export P2PFLEET_TEST_DEVICE := $(DEVICE)
test-gpu: $(VENV)/.stamp
	$(BIN)/python -m tests.fetch pytorch
	$(PYTEST) -m '' -k 'not test_families' --forbid-skips tests/native_gpu $(ARGS)

# Without MINUTES, all of them run.
MINUTES :=

long: fetch
	$(BIN)/python -m tests.long '$(MINUTES)' $(ARGS)

release-check: fetch
	$(BIN)/python -m tests.release_check $(ARGS)

soak: $(VENV)/.stamp
	$(BIN)/python -m pytest --group soak -m soak $(ARGS)

# In a mount namespace of its own, so that the machines' disks vanish with it.
rehearsal: fetch
	unshare --mount $(BIN)/python -m tests.rehearsal --seed $(SEED) $(ARGS)

# ---- the simulator -----------------------------------------------------------------------------

# Twice, under different orders of Python's sets, side by side: the traces must not differ in a
# single bit. Then two cells of the credibility table, in the full simulator.
SEEDS := 20
TRACES := build/sim

sim: $(VENV)/.stamp
	@mkdir -p $(TRACES)
	@rm -f $(TRACES)/1.txt $(TRACES)/2.txt
	@PYTHONHASHSEED=2 $(BIN)/p2pfleet sim all --seeds $(SEEDS) --traces $(TRACES)/2.txt $(ARGS) \
	    >$(TRACES)/2.log 2>&1 & second=$$!; \
	PYTHONHASHSEED=1 $(BIN)/p2pfleet sim all --seeds $(SEEDS) --traces $(TRACES)/1.txt $(ARGS); \
	first=$$?; wait $$second && test $$first -eq 0
	@cmp $(TRACES)/1.txt $(TRACES)/2.txt && \
	    echo 'The trace hashes under PYTHONHASHSEED=1 and PYTHONHASHSEED=2 are equal.'
	$(BIN)/p2pfleet sim --table credibility --check

# ---- benchmarks ------------------------------------------------------------------------------

# What people would use instead lives in environments of its own.
PEERS := .cache/peers
HIVEMIND := .cache/hivemind
EMBEDDERS := .cache/embedders

peers: $(PEERS)/.stamp $(HIVEMIND)/.stamp $(EMBEDDERS)/.stamp

$(PEERS)/.stamp: $(VENV)/.stamp requirements/peers.txt
	$(UV) venv --quiet --clear --python $(BIN)/python $(PEERS)
	$(UV) pip sync --quiet --python $(PEERS)/bin/python --require-hashes $(ONLY_WHEELS) \
	    requirements/peers.txt
	@touch $@

# hivemind brings torch, whose build differs from machine to machine: versions, but no hashes.
$(HIVEMIND)/.stamp: $(VENV)/.stamp
	$(BIN)/python -m venv $(HIVEMIND)
	$(HIVEMIND)/bin/python -m pip install --quiet hivemind==1.1.12 torch==2.16.0 \
	    $$(grep -oE '^(onnxruntime|numpy)==[^ ]+' requirements/release.txt)
	@touch $@

$(EMBEDDERS)/.stamp: $(VENV)/.stamp
	$(BIN)/python -m venv $(EMBEDDERS)
	$(EMBEDDERS)/bin/python -m pip install --quiet fastembed==0.10.1 sentence-transformers==6.3.0 \
	    torch==2.16.0 $$(grep -oE '^(onnxruntime|numpy)==[^ ]+' requirements/release.txt)
	@touch $@

# Exit code 1 if a target is missed. The result is kept in tests/bench/results/bench.json.
bench: peers
	$(BIN)/python tests/bench/bench.py --write $(ARGS); status=$$?; \
	$(if $(ARGS),,$(MAKE) bench-latency &&) exit $$status

bench-latency: fetch
	$(PYTEST) --latency $(ARGS)

profile: $(PEERS)/.stamp
	$(BIN)/python tests/bench/profiles.py --write

# ---- the sandbox -----------------------------------------------------------------------------

# Each writes its result, with the machine that it was measured on, to tests/bench/results.
RESULTS := tests/bench/results
SEED := 0
SECONDS := 60

conformance: $(VENV)/.stamp
	$(BIN)/python -m tests.conformance --output $(RESULTS)/conformance.json $(ARGS)

# make fuzz ARGS="--only 1234" runs one mutant of the seed again.
fuzz: $(VENV)/.stamp
	$(BIN)/python -m tests.fuzz --seed $(SEED) --seconds $(SECONDS) \
	    $(if $(findstring --only,$(ARGS)),,--output $(RESULTS)/fuzz.json) $(ARGS)

bench-sandbox: $(VENV)/.stamp
	$(BIN)/python tests/bench/sandbox.py --output $(RESULTS)/sandbox.json $(ARGS)

bench-attack: $(VENV)/.stamp
	$(BIN)/python -m tests.bench.attack --nodes 4 --units 120 --rows 128 --pairs 1 \
	    --output $(RESULTS)/attack.json $(ARGS)

# ---- release ---------------------------------------------------------------------------------

# No index and no host in these files: a pin is a version and its hashes, wherever it comes from.
# One version of a package for every system ("fewest"): results are compared byte for byte.
COMPILE := $(UV) pip compile --quiet --universal --python-version $(VERSION) --fork-strategy fewest \
    --generate-hashes --no-emit-index-url --no-header $(if $(UPGRADE),--upgrade)

lock: $(VENV)/.tools
	$(COMPILE) pyproject.toml --extra models --extra train -o requirements/release.txt
	$(COMPILE) --group build -o requirements/build.txt
	$(COMPILE) pyproject.toml --extra models --group dev -c requirements/release.txt \
	    -c requirements/build.txt -o requirements/dev.txt
	$(COMPILE) pyproject.toml --extra peers -c requirements/dev.txt -o requirements/peers.txt
	$(COMPILE) requirements/converter.in --excludes requirements/converter-excludes.txt \
	    -c requirements/release.txt --no-annotate -o p2pfleet/convert/requirements.txt
	$(COMPILE) requirements/converter-peft.in --no-deps -c requirements/release.txt \
	    --no-annotate -o p2pfleet/convert/requirements-peft.txt
	@$(MAKE) --no-print-directory check-wheels

# Every pin of the release has a wheel for every system that install.py accepts.
SYSTEMS := x86_64-pc-windows-msvc aarch64-apple-darwin x86_64-manylinux_2_28 aarch64-manylinux_2_28

check-wheels: $(VENV)/.tools
	@for system in $(SYSTEMS); do \
	    echo "$$system"; \
	    MACOSX_DEPLOYMENT_TARGET=14.0 $(UV) pip install --quiet --dry-run --python $(BIN)/python \
	        --target build/no-packages --python-platform $$system \
	        --no-deps $(ONLY_WHEELS) -r requirements/release.txt -r requirements/build.txt || exit 1; \
	done

# A wheel cannot override a dependency's pin, so the override and the pins are shipped beside it.
release: $(VENV)/.stamp
	rm -rf dist
	$(BIN)/python -m hatchling build --target wheel
	cp requirements/release.txt dist/requirements.txt
	cp requirements/overrides.txt dist/
	@echo 'To install: uv pip install --compile-bytecode --overrides dist/overrides.txt dist/p2pfleet-*.whl'

clean:
	rm -rf $(VENV) dist build .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache \
	    .cache/interop-* .cache/debian .cache/peers .cache/hivemind .cache/turbo-seti .cache/torch .cache/p2pfleet \
	    .cache/aarch64 .cache/wheels .cache/bench .cache/generation .cache/embedders .cache/wine \
	    .cache/python .cache/rehearsal
	find $(wildcard p2pfleet tests testnet protocol) -name __pycache__ -type d -prune -exec rm -rf {} +
