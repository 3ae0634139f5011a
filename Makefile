# `make demo` and `make test` set up all they need in .venv; repeating them re-installs nothing.
# Plain enough for GNU make 3.81, which macOS ships.
# That of .python-version if it is there: some packages of the extras have no wheels for a newer one.
PREFERRED := python$(shell cat .python-version)
PYTHON ?= $(shell $(PREFERRED) -c '' 2>/dev/null && echo $(PREFERRED) || echo python3)
RUN ?= runs/quickstart
ARGS ?=
COMMIT ?= $(shell git rev-parse HEAD)
BIN := .venv/bin
# What compilers keep for all checkouts; tests/program_cache.py names it too.
COMPILER_CACHES := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/gossamer-development
SOURCES := pyproject.toml $(wildcard core/kernels/cpp/*.cpp core/kernels/cpp/*.h)
INSTALL := $(BIN)/python tools/install.py
PYTEST := $(BIN)/python -m pytest -n 2 --dist worksteal
VERSION_OF := $(BIN)/python -c 'import importlib.metadata, sys; print(importlib.metadata.version(sys.argv[1]))'
export UV_PYTHON_DOWNLOADS := never

.PHONY: help demo test test-slow test-share test-release test-transforms check accelerators docs sdist wheel data clean

help:
	@echo "make demo    train with sparse gradients, gossip and 4-bit QAT, and write $(RUN)/report.html"
	@echo "make test    run the first tier of tests    (ARGS='-k gossip' passes options to pytest)"
	@echo "make test-slow      run the second tier, as CI does"
	@echo "make test-share     run this commit's share of the third tier, as CI does"
	@echo "make test-release   run the third tier      (ARGS=tests/speech runs one folder)"
	@echo "make test-transforms   run all tiers of gossip, compression and straight_through"
	@echo "make check   run ruff, pyright and import-linter"
	@echo "make accelerators   compile for GPUs and lower for TPUs, without either (Linux)"
	@echo "make docs    build the site into build/docs"
	@echo "make wheel   build the source archive and the wheel into dist/"
	@echo "make data    rebuild the bundled corpus from its two Debian packages"
	@echo "make clean   remove .venv, what was built and the compilers' caches; run folders stay"
	@echo "To use another Python: make demo PYTHON=python3.13"

demo: .venv/.demo
	$(BIN)/gossamer quickstart --run $(RUN)

test: .venv/.test
	@$(PYTEST) -m "not slow" $(ARGS)

test-slow: .venv/.develop
	@$(PYTEST) -m "slow and not release" $(ARGS)

# The generated cases get fixed seeds here, so that a failure in CI can be repeated.
test-share: .venv/.develop $(if $(filter Linux,$(shell uname)),.venv/.cuda)
	@GOSSAMER_FIRST_SEED=1000000 $(PYTEST) --share $(COMMIT) $(ARGS)

test-release: .venv/.release $(if $(filter Linux,$(shell uname)),.venv/.cuda)
	@$(PYTEST) -m release --hypothesis-profile=random $(ARGS)

test-transforms: .venv/.develop
	@$(PYTEST) -m "" tests/core/conventions_test.py tests/core/gossip tests/core/gradient_compression \
	  tests/core/replicas tests/core/mesh_nodes/exchange_bytes_test.py \
	  tests/core/quantization/qat_transform_test.py $(ARGS)

# The variable keeps the pinned pyright from asking the index for a newer one.
check: .venv/.develop
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	PYRIGHT_PYTHON_IGNORE_WARNINGS=1 $(BIN)/pyright
	$(BIN)/lint-imports

accelerators: .venv/.cuda
	@PYTHONPATH=.venv/cuda $(BIN)/python benchmarks/devices/compile_ahead.py $(ARGS)

docs: .venv/.docs
	@$(BIN)/sphinx-build --quiet --fail-on-warning --keep-going \
	  -c docs -d build/doctrees . build/docs $(ARGS)
	@echo "build/docs/index.html"

sdist: .venv/.develop
	@rm -rf dist
	@$(BIN)/python -m build --quiet --sdist

# The wheel is built from the source archive, so neither can lack a file unnoticed.
# On Linux Zig compiles its kernels, and keeps its C++ library for the next time.
wheel: sdist
	@ZIG_GLOBAL_CACHE_DIR="$(COMPILER_CACHES)/zig" \
	  $(BIN)/python -m build --quiet --wheel -C manylinux=true --outdir dist dist/*.tar.gz

data: .venv/.test
	@$(INSTALL) 'pocketsphinx>=5.1'
	@$(BIN)/python tools/build_prompts.py

clean:
	rm -rf .venv "$(COMPILER_CACHES)" build dist gossamer.egg-info docs/api

.venv/.python:
	@command -v $(PYTHON) >/dev/null || { \
	  echo "gossamer needs Python 3.13 or newer, and there is no $(PYTHON);" \
	    "if it has another name: make $(MAKECMDGOALS) PYTHON=$(PREFERRED)" >&2; exit 1; }
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 13))' || { \
	  echo "gossamer needs Python 3.13 or newer, and $(PYTHON) is older;" \
	    "if there is a newer one: make $(MAKECMDGOALS) PYTHON=$(PREFERRED)" >&2; exit 1; }
	@$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || { \
	  echo "$(PYTHON) cannot make virtual environments;" \
	    "on Debian or Ubuntu: sudo apt-get install python3-venv" >&2; exit 1; }
	@echo "Making .venv, an environment of its own ..."
	@$(PYTHON) -m venv --without-pip .venv
	@mkdir -p .venv/imports && ln -sfn ../.. .venv/imports/gossamer
	@touch $@

.venv/.demo: .venv/.python $(SOURCES)
	@$(INSTALL) -e '.[all]'
	@touch $@

.venv/.test: .venv/.python $(SOURCES)
	@$(INSTALL) -e '.[first-tier]'
	@touch $@ .venv/.demo

# With Ray, pocketsphinx, which is compiled here, the checkers and the tools for wheels.
.venv/.develop: .venv/.python $(SOURCES)
	@$(INSTALL) -e '.[test]'
	@touch $@ .venv/.test .venv/.demo

.venv/.release: .venv/.develop
	@$(INSTALL) -e '.[test,torch]' compressed-tensors
	@touch $@

.venv/.docs: .venv/.python $(SOURCES)
	@$(INSTALL) -e '.[all,docs]'
	@touch $@ .venv/.demo

# Apart from the environment, where JAX would look for a GPU at every start.
# A plugin works with one release of jax only and may appear after it; until then, the folder also
# gets the release of the newest plugin.
.venv/.cuda: .venv/.demo
	@rm -rf .venv/cuda
	@jaxlib=$$($(VERSION_OF) jaxlib) && \
	  $(INSTALL) --target .venv/cuda --no-deps nvidia-cuda-nvcc nvidia-nvvm \
	    "jax-cuda13-plugin<=$$jaxlib" "jax-cuda13-pjrt<=$$jaxlib" && \
	  plugin=$$(PYTHONPATH=.venv/cuda $(VERSION_OF) jax-cuda13-plugin) && \
	  if [ $$plugin != $$jaxlib ]; then \
	    echo "jaxlib $$jaxlib has no CUDA plugin yet: programs are compiled by jax $$plugin."; \
	    $(INSTALL) --target .venv/cuda --no-deps jax==$$plugin jaxlib==$$plugin; \
	  fi
	@touch $@
