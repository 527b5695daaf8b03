# `make demo` and `make test` set up everything they need; a second call installs nothing again.
# CONTRIBUTING.md says what `test`, `test-newest`, `test-long` and `soak` run.
# Two tests run at a time on each core, up to four in all, because many wait. `load` hands them out in their order.
# The first of these that runs, is at least 3.14 and can make virtual environments; `make PYTHON=…` names another.
# .python-version names 3.14, because Ray has no build for 3.15.
CANDIDATES := python$(shell cat .python-version) python3.15 python3 python
SUITS := import sys, venv, ensurepip; sys.exit(sys.version_info < (3, 14))
PYTHON ?= $(shell for python in $(CANDIDATES); do $$python -c '$(SUITS)' 2>/dev/null && echo $$python && break; done)
# nproc would print OMP_NUM_THREADS. macOS has only getconf, which also counts cores that a container may not use.
WORKERS = $(shell expr 2 \* $$(env -u OMP_NUM_THREADS nproc 2>/dev/null || getconf _NPROCESSORS_ONLN))
IN_ORDER = -n $(WORKERS) --maxprocesses 4 --dist loadgroup
SPLIT = $(if $(PART),--splitting-algorithm least_duration --group $(subst /, --splits ,$(PART)))
VERSIONS := from importlib.metadata import version; names = "torch lightning torchmetrics transformers accelerate numpy"; \
  print("Testing with", ", ".join(f"{name} {version(name)}" for name in names.split()))
MINUTES ?= 60
RELEASE ?= e7780623
SEEDS ?= 100
TEST_DEVICE ?= cuda
WINE_FOLDER ?= build/wine
TABLE ?= mnist-short
RESULTS_DIR ?= logs/results
VENV := .venv
BIN := $(VENV)/bin
NEWEST := .venv-newest
DEMO := $(VENV)/.installed-demo
THESIS := $(VENV)/.installed-thesis
INSTALLED := $(VENV)/.installed
DOCS := $(VENV)/.installed-docs
PYDOCLINT := $(VENV)/pydoclint

export OMP_NUM_THREADS ?= 1

.PHONY: help demo demo-faults thesis benchmark test test-long coverage test-compat test-gpu test-wine soak test-newest lint types docs build clean

demo: $(DEMO) ## train Iris on 4 ranks with elastic gossip (the default target)
	$(BIN)/python examples/iris.py --devices 4 --strategy elastic-gossip

help: ## list these targets
	@echo "Usage: make TARGET [PYTHON=/path/to/python]. Targets install what they need on first use."
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  %-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

demo-faults: $(DEMO) ## kill and restart two of 4 ranks during a run
	$(BIN)/python examples/faults.py

thesis: $(THESIS) ## train the first 8 of 100 epochs of the thesis' main comparison, in 10 to 30 minutes [TABLE=… DATA_DIR=… RESULTS_DIR=…]
	$(BIN)/python -m benchmarks.thesis --table $(TABLE) --results-dir "$(RESULTS_DIR)" $(if $(DATA_DIR),--data-dir "$(DATA_DIR)")

benchmark: $(THESIS) ## time to 60 and 65 % on CIFAR-10: one node against gossip and Downpour on two [DATA_DIR=… RESULTS_DIR=… ARGS=…]
	$(BIN)/python -m benchmarks.from_scratch.two_nodes --results-dir "$(RESULTS_DIR)" $(if $(DATA_DIR),--data-dir "$(DATA_DIR)") $(ARGS)

test: $(INSTALLED) ## run the short test suite: the cheap cases, and real ranks of each kind
	$(BIN)/python -m pytest --short $(IN_ORDER) $(ARGS)

test-long: $(INSTALLED) ## run the standard and the long tests (two to three hours on 2 cores) [PART=2/4 ARGS=…]
	$(BIN)/python -m pytest --long $(IN_ORDER) $(SPLIT) $(ARGS)

coverage: $(INSTALLED) ## measure what the standard tests reach, also in their ranks and servers [ARGS=--long]
	$(BIN)/coverage erase
	$(BIN)/coverage run -m pytest $(IN_ORDER) $(ARGS)
	$(BIN)/coverage combine --quiet
	$(BIN)/coverage report
	$(BIN)/coverage html

test-compat: $(INSTALLED) ## compare SEEDS=100 generated scripts between the last RELEASE and the checkout
	$(BIN)/python tests/scripts/compare_releases.py $(RELEASE) --seeds $(SEEDS) $(if $(NEW),--new $(NEW)) $(if $(ONLY),--only $(ONLY))

# The tests of the mock GPU on this machine's GPUs. Asking CUDA itself for them would keep forks from using it.
test-gpu: $(INSTALLED) ## run the device tests on this machine's GPUs
	TEST_DEVICE=$(TEST_DEVICE) PYTORCH_NVML_BASED_CUDA_CHECK=1 PYTHONPATH=tests \
	  $(BIN)/python -m pytest -p helpers.gpu_table --long -m device --minutes 9 $(IN_ORDER)

# The tests that need no Linux, with Windows' own Python and torch; tests/wine.sh says what it needs.
# Wine 8 cannot load libraries that are written in Rust: cryptography, and those of Hugging Face.
test-wine: ## run tests with Windows' Python and torch under Wine (needs root)
	tests/wine.sh $(WINE_FOLDER) -m pytest -m "not processes and not slow" \
	  --ignore tests/hugging_face --ignore tests/libraries --ignore tests/loops/test_accelerate.py --ignore tests/tools/test_run.py
	tests/wine.sh $(WINE_FOLDER) -m pytest --long tests/test_any_system.py

# A quarter of the time each: cases with processes, cases without, and the two storms. SEED=… repeats an order.
soak: export SEED ?= $(shell date +%j%H)
soak: QUARTER = $(shell $(BIN)/python -c 'print($(MINUTES) / 4)')
soak: $(INSTALLED) ## run randomized and chaos tests for MINUTES=60
	$(BIN)/python -m pytest --soak --minutes $(QUARTER) -m "processes and not storm" $(IN_ORDER)
	$(BIN)/python -m pytest --soak --minutes $(QUARTER) -m "not processes" $(IN_ORDER)
	MINUTES=$(QUARTER) $(BIN)/python -m pytest --soak -m storm

# Every call upgrades all packages to their newest releases. uv does so in seconds, with hard links into its cache, and
# does not read pip's configuration, whose constraints could hold a release back.
test-newest: CANDIDATES := python3.15 python3 python
test-newest: SUITS := import sys, venv, ensurepip; sys.exit(sys.version_info < (3, 15))
test-newest: ## run the short test suite with Python 3.15 and the newest release of each dependency [ARGS=…]
	@$(NEWEST)/bin/python -c '$(SUITS)' 2>/dev/null || { \
	  $(or $(PYTHON),false) -c '$(SUITS)' 2>/dev/null || { \
	    echo "make test-newest needs Python 3.15 with its venv and ensurepip modules. Install it, or name it:" \
	      "make test-newest PYTHON=/path/to/python3.15" >&2; exit 1; }; \
	  $(or $(PYTHON),false) -m venv --clear $(NEWEST); }
	$(NEWEST)/bin/python -m pip install --quiet --upgrade uv
	$(NEWEST)/bin/python -m uv pip install --python $(NEWEST)/bin/python --upgrade --editable '.[dev,huggingface]'
	@$(NEWEST)/bin/python -c '$(VERSIONS)'
	$(NEWEST)/bin/python -m pytest --short $(IN_ORDER) $(ARGS)

lint: $(INSTALLED) $(PYDOCLINT)/.installed ## check formatting, imports, docstrings and the manual's pages
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/lint-imports --no-logo --no-cache
	$(BIN)/python -m pytest checks

# An environment of its own: pydoclint's fork of docstring-parser would overwrite the files of the one that LightningCLI
# uses. checks/test_docstrings.py reads its messages, so the version is fixed.
$(PYDOCLINT)/.installed: | $(INSTALLED)
	$(BIN)/python -m venv $(PYDOCLINT)
	$(PYDOCLINT)/bin/python -m pip install 'pydoclint==0.12.*'
	touch $@

types: $(INSTALLED) ## check types with mypy
	$(BIN)/mypy

# The site, in build/site. A warning fails it, and so does a link that leads nowhere.
docs: $(DOCS) ## build the manual in build/site
	$(BIN)/python -m sphinx -W --keep-going --nitpicky -c docs -b html . build/site
	@echo "build/site/index.html"

$(DOCS): $(INSTALLED)
	$(BIN)/python -m pip install --editable '.[docs]'
	touch $@

build: $(INSTALLED) ## build and check the wheel and the sdist in dist/
	rm -rf dist
	$(BIN)/python -m build
	$(BIN)/python -m twine check --strict dist/*

# `dev` contains `thesis`, which contains `demo`, so installing one serves the smaller ones.
$(DEMO): EXTRA := demo
$(THESIS): EXTRA := thesis
$(INSTALLED): EXTRA := dev
$(DEMO) $(THESIS) $(INSTALLED): pyproject.toml
	@test -x $(BIN)/python || test -n "$(PYTHON)" || { \
	  echo "make needs Python 3.14 or newer with its venv and ensurepip modules (Debian: apt install python3-venv);" \
	    "none of $(CANDIDATES) is one. Name another: make PYTHON=/path/to/python $(MAKECMDGOALS)" >&2; exit 1; }
	@echo "Installing PyTorch and the other dependencies into $(VENV). The first time takes a few minutes (6 to 7 GB on Linux)."
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --editable '.[$(EXTRA)]'
	touch $@ $(DEMO) $(if $(filter dev,$(EXTRA)),$(THESIS))

clean: ## remove the virtual environments, build output and caches
	rm -rf $(VENV) $(NEWEST) build dist *.egg-info .hypothesis .pytest_cache .mypy_cache .ruff_cache
