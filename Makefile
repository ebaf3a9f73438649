# make demo   a small GPT-2 on one machine, and on two with a slow link under DDP, bf16, 4 bits and gossip: table and plot
# make test   lint, types and the quick tests; those that need a missing program are skipped, and listed
# make test-all   everything that is checked before a change lands
# make python313   the tests of torchft, which needs python3.13; part of test-all
# make exhaustive   the further cells of the tests' tables, which test-all leaves out; run it before a release
# make gpu   the README's uses, all methods, speed and loss on a real GPU; PARTS=... picks some, DEVICE=virtual rehearses
# make docs   the manual as a searchable site, in build/site; fails on a broken link
# make soak   5 hosts train for 20 minutes through 50 random faults; then 300 runs are interrupted and resumed
# make slurm   the sbatch files and `reproduce --submit` under a real Slurm; needs root, slurm-wlm and munge
# make versions   tests of the Trainer, plugin and transport on the oldest and newest torch, transformers and accelerate;
#                 also compiles AccumAdam's kernel for a GPU, and runs it in Triton's interpreter;
#                 then ZeRO's tests on the oldest DeepSpeed, and a loop on transformers 4
# make clients   other libraries' newest trainers and models against stock DDP; scripts for one GPU against their run alone
# make frameworks   LLaMA-Factory, Axolotl and ms-swift on two nodes against their stock runs; part of `make clients`
#
# All make their own virtual environment, .venv, from python3; PYTHON=... names another one.

PYTHON ?= python3
VENV   := .venv
BIN    := $(VENV)/bin
# Stamps of the two installations: what the demo needs, and that with the test extras.
BASIC  := $(VENV)/basic
READY  := $(VENV)/ready
COMPILED := $(VENV)/compiled
# torchft has no build for a later Python, so its tests get an environment of their own.
VENV313 := build/python3.13
# Collecting only their files saves each lane half a minute.
FILES313 = $(shell grep -rl --include='test_*.py' mark.python313 tests | sort)
SITE := -c 'import sysconfig; print(sysconfig.get_path("purelib"))'
# Python compiles the few modules that it imports much sooner than pip compiles all of them.
INSTALL := -m pip install --quiet --no-compile --constraint constraints.txt --editable
# The paper's authors' package is pure Python, but declares that it needs 3.13 or older. It imports loguru.
DECENT_DP := -m pip install --quiet --no-deps --ignore-requires-python --constraint constraints.txt decent-dp loguru
# Slow tests side by side, more than there are cores: many of them wait for workers.
LANES  ?= 4
# A test's own timeout is an exception, which a deadlock in C or a waiting `finally` outlasts. This later one
# prints every thread's stack and ends the lane, so that the test fails by name instead of stalling the run.
TIMEOUT := -o faulthandler_timeout=1000 -o faulthandler_exit_on_timeout=true
PYTEST := $(BIN)/python -m pytest $(TIMEOUT)
PYTEST313 := $(VENV313)/bin/python -m pytest $(TIMEOUT)
# A lane takes whole files, in the order of tests/conftest.py, since the tests of a file share launches.
BY_FILE := --dist loadfile --no-loadscope-reorder
IN_LANES = -n $(LANES) $(BY_FILE) --durations 30
# At most one lane for each core: these tests compute, and each lane spends seconds on its imports.
QUICK = --quiet -n logical --maxprocesses $(LANES) $(BY_FILE) -m "not (slow or exhaustive or python313)"
# One thread each: several workers share the cores of one machine.
export OMP_NUM_THREADS ?= 1
export TOKENIZERS_PARALLELISM ?= false
# Hundreds of processes import the package: the first one compiles it for all.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: demo docs test test-all exhaustive lint types quick-tests virtual-gpu versions oldest newest clients soak slurm install clean
.PHONY: gpu oldest-deepspeed transformers4 libraries frameworks python313

demo: $(BASIC)
	$(BIN)/hf-decentral demo --output_dir runs/demo --json runs/demo/demo.json $(ARGS)

ifeq ($(DEVICE),virtual)
gpu: ON_DEVICE = $(BIN)/python -m tests.virtual_gpu
gpu: GPU_FLAGS = --small --minutes 30
endif
gpu: $(READY)
	$(ON_DEVICE) $(BIN)/python -m benchmarks.gpu $(PARTS) $(GPU_FLAGS) $(ARGS)

# From nothing each time, since Sphinx checks only the links of the pages that it reads again.
docs: install
	rm -rf build/site build/doctrees
	$(BIN)/python -m sphinx --quiet --fail-on-warning --conf-dir docsite --doctree-dir build/doctrees . build/site
	@echo "Open build/site/index.html"

# Side by side, since mypy alone would leave a core idle.
test: lint
	$(MAKE) --no-print-directory --jobs 2 types quick-tests

# CI sets BARE to a command that hides the optional programs. The tests that need them run afterwards.
test-all:
	$(BARE) $(MAKE) --no-print-directory test
	$(MAKE) --no-print-directory --jobs 2 $(VENV313)/ready virtual-gpu docs
	$(PYTEST) $(IN_LANES) -m "(slow or needs) and not (exhaustive or python313)" $(ARGS)
	$(MAKE) --no-print-directory python313

python313: $(VENV313)/ready
	$(PYTEST313) $(IN_LANES) -m "python313 and not exhaustive" $(FILES313) $(ARGS)

exhaustive: virtual-gpu $(COMPILED) $(VENV313)/ready
	$(PYTEST) $(IN_LANES) -m "exhaustive and not (alone or python313)" $(ARGS)
	$(PYTEST313) $(IN_LANES) -m "exhaustive and python313" $(FILES313) $(ARGS)
	$(PYTEST) -m alone $(shell grep -rl --include='test_*.py' pytest.mark.alone tests)

lint: install
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/lint-imports --no-cache

types: install
	$(BIN)/mypy

quick-tests: $(COMPILED)
	$(PYTEST) $(QUICK) $(ARGS)

# Compiles the tests and what they import, which every lane would otherwise do at the same time.
$(COMPILED): $(READY)
	$(PYTEST) --collect-only -qq > $@.log 2>&1 || { cat $@.log; false; }
	touch $@

# On busy cores, this build could outlast a test's timeout. Where it fails, the tests that need it say why.
virtual-gpu: install
	-$(BIN)/python -c 'from tests.virtual_gpu.build import build_extension; build_extension()' 2>/dev/null

# The ranges in pyproject.toml, such as accelerate>=1.11,<2.
RANGES = $(shell grep -oE '"(accelerate|torch|transformers)>=[^"]+"' pyproject.toml)
TESTS ?= tests/trainer tests/plugin tests/sync/handlers tests/sync/transport tests/utils/test_patch_list.py \
	$(addprefix tests/features/,comparison nodes report same_batch sharded trl) \
	tests/compat/test_old_states.py tests/optimizers/test_accum_kernel.py tests/optimizers/check_triton_kernel.py
BASE = $(BIN)
# TRL installs the newest kernels, with which an old transformers cannot be imported.
OLD_KERNELS := 'kernels<0.13'
oldest: $(VENV313)/ready
oldest: BASE = $(VENV313)/bin
oldest: WANTED = $(subst >=,==,$(RANGES)) $(OLD_KERNELS)
# A new TRL fails tests/features/trl/test_trainers.py until features/trl/table.py has been checked against it.
newest: WANTED = $(RANGES) trl
# The oldest DeepSpeed cannot be imported with the newest torch or Python.
oldest-deepspeed: oldest
oldest-deepspeed: BASE = build/oldest/bin
oldest-deepspeed: WANTED = $(subst >=,==,$(shell grep -oE '"deepspeed>=[^"]+"' pyproject.toml))
oldest-deepspeed: private TESTS = tests/features/sharded/deepspeed
transformers4: WANTED = 'transformers==4.57.*' 'datasets<5' $(OLD_KERNELS)
transformers4: TESTS = tests/script_patches/check_transformers_4.py
libraries: WANTED = transformers accelerate peft trl sentence-transformers scipy deepspeed
# Not side by side: the tests of a file share their launches.
libraries oldest-deepspeed: private LANES = 0
libraries: TESTS = tests/clients/compare_trainers.py tests/clients/compare_tasks.py tests/clients/compare_habits.py \
	tests/trainer/data/compare_sentence_transformers.py tests/features/sharded/deepspeed/compare_features.py tests/features/sharded/fsdp/compare_jobs.py \
	tests/features/balance/compare_heads.py

versions:
	$(MAKE) --no-print-directory --keep-going oldest newest oldest-deepspeed transformers4

clients:
	$(MAKE) --no-print-directory --keep-going libraries frameworks

# An environment that also sees .venv, so pip installs only what differs.
define create_environment
	$(BASE)/python -m venv --without-pip $(1)
	echo "import site; site.addsitedir('$$($(BASE)/python $(SITE))')" > "$$($(1)/bin/python $(SITE))/base.pth"
endef

# For oldest and newest, torch differs too: several GB. An older huggingface_hub lacks the pytest plugin that
# the newest declares.
oldest newest oldest-deepspeed transformers4 libraries: install
	$(call create_environment,build/$@)
	build/$@/bin/python -m pip install --quiet --no-compile --upgrade $(WANTED)
	build/$@/bin/python -m pip list --local
	build/$@/bin/python -m pytest -p no:huggingface_hub -n $(LANES) $(BY_FILE) $(TESTS) $(ARGS)

frameworks: build/llamafactory/ready build/axolotl/ready build/swift/ready
	$(BIN)/python -m pytest -raP tests/clients/compare_frameworks.py $(ARGS)

# The version of datasets that LLaMA-Factory needs fails on Python 3.14.
build/llamafactory/ready: $(VENV313)/ready
build/llamafactory/ready: BASE = $(VENV313)/bin

# Their dependencies would bring GPU libraries.
build/%/ready: tests/clients/frameworks/%.txt $(READY)
	$(call create_environment,$(@D))
	$(@D)/bin/python -m pip install --quiet --no-compile --no-deps --ignore-requires-python --requirement $<
	touch $@

soak: $(VENV313)/ready
	$(VENV313)/bin/python benchmarks/fault_drill.py --hosts 5 --steps 2040 --sleep 0.5 --averaging int4 --random_faults 50 \
		--json runs/soak.json $(ARGS)
	INTERRUPTIONS=300 $(VENV313)/bin/python -m pytest -n $(LANES) tests/launch/test_interruptions.py

slurm: install
	$(BIN)/python -m pytest -n 2 tests/slurm/test_time_limit.py tests/slurm/check_jobs.py $(ARGS)

install: $(READY)

$(BASIC): pyproject.toml constraints.txt
	$(PYTHON) -m venv $(VENV)
	$(BIN)/python $(INSTALL) .
	touch $(BASIC)

$(READY): pyproject.toml constraints.txt
	$(PYTHON) -m venv $(VENV)
	$(BIN)/python $(INSTALL) '.[test]'
	$(BIN)/python $(DECENT_DP)
	touch $(BASIC) $(READY)

# NVIDIA's libraries are half of an environment and the same for every Python, so this one links to their files.
$(VENV313)/ready: $(READY)
	rm -rf $(@D)
	PYENV_VERSION=3.13 python3.13 -m venv $(@D)
	-cp -al "$$($(BIN)/python $(SITE))"/nvidia* "$$($(@D)/bin/python $(SITE))"
	$(@D)/bin/python $(INSTALL) '.[test]'
	$(PYTEST313) --collect-only -qq $(FILES313) > $@.log 2>&1 || { cat $@.log; false; }
	touch $@

clean:
	rm -rf $(VENV) build dist runs .pytest_cache .mypy_cache .ruff_cache .hypothesis
