# On a fresh machine with Python 3.11 to 3.13, pip, venv and make: `make demo`, `make test`. No other setup is needed.
.DEFAULT_GOAL := demo
.PHONY: demo test lint types imports wheels lowest ci checks compiled newest-torch newest-torch-tools system-packages test-tools \
	matrix matrix-tools matrix-cases matrix-examples matrix-torch matrix-slurm mutants support bench docs pictures clean

PYTHON ?= $(shell for p in python3 python3.13 python3.12 python3.11; do \
	$$p -c 'import sys; sys.exit(not (3, 11) <= sys.version_info[:2] <= (3, 13))' 2>/dev/null && echo $$p && break; done)
BIN := .venv/bin
# Test files that run in parallel on two cores. A test with real processes waits for more than half of its time.
WORKERS ?= $(if $(WHOLE)$(filter matrix%,$(MAKECMDGOALS)),4,3)
# xdist can wait for ever after it has replaced a crashed worker.
PYTEST := $(BIN)/python -m pytest -q -n $(WORKERS) --dist loadfile --no-loadscope-reorder --max-worker-restart=0
# RECORD=1 writes .ci/durations.txt.
RECORDING := $(if $(RECORD),--record-durations)
# Chooses the matrix cases that CI adds, and the fifth of the rotating ones that `make matrix` runs.
TURN ?= $(shell git rev-list --count HEAD 2>/dev/null || echo 0)
ROTATION = $(if $(WHOLE),,--turn=$(TURN))
# CI adds matrix cases for so many seconds of one worker.
DRAW_S ?= 100
# From conda-forge: Debian has no API server.
KUBERNETES := kubernetes-server=1.34 kubernetes-node=1.34 kubernetes-client=1.34 kubernetes-helm=4
# DeepSpeed, and what it needs besides torch and the packages of the tests.
DEEPSPEED := deepspeed einops hjson msgpack ninja packaging tqdm psutil py-cpuinfo pydantic==2.14.4 pydantic-core==2.50.5 annotated-types typing-inspection
# Public training code for `make matrix`, and what it needs besides the packages of the tests.
PUBLIC := trl==1.20.0 peft==0.22.0 sentence-transformers==6.3.0 timm==1.0.32 diffusers==0.43.0 datasets torchvision==0.28.0 \
	pandas pyarrow scikit-learn pillow dill multiprocess joblib narwhals threadpoolctl xxhash cloudpickle
# What runs beside a job in tests/real/launch/test_no_harm.py.
COMPANIONS := wandb tensorboard mlflow-skinny mpi4py
# Programs that submit training, for `make matrix`, with what they need.
LAUNCHERS := submitit hydra-submitit-launcher hydra-core omegaconf antlr4-python3-runtime==4.9.3 cloudpickle
# Tensor subclasses, such as 8-bit optimizers, for `make matrix`.
TORCHAO := torchao==0.18.0
# The extras of the frameworks that the demo and the tests run. torchtitan is 1 GB, and only for `make matrix`.
FRAMEWORKS := trainer lightning accelerate
# Other releases for `make matrix`, each with what it needs in place of the installed packages.
RELEASES := transformers-4.57 transformers-5.0 lightning-2.2 lightning-2.5 accelerate-1.0 megatron llamafactory
transformers-4.57 := transformers==4.57.6 huggingface_hub==0.36.2 tokenizers==0.22.2
transformers-5.0 := transformers==5.0.0 huggingface_hub==1.3.7 tokenizers==0.22.2 typer-slim==0.24.0
lightning-2.2 := lightning==2.2.5 setuptools==79.0.1
lightning-2.5 := lightning==2.5.6
accelerate-1.0 := accelerate==1.0.1
megatron := megatron-core==0.16.1
llamafactory := llamafactory==0.9.5 transformers==5.6.0 huggingface_hub==1.17.0 tokenizers==0.22.2 accelerate==1.11.0 peft==0.18.1 trl==0.24.0 \
	datasets==4.0.0 fsspec==2025.3.0 dill==0.3.8 multiprocess==0.70.16 omegaconf antlr4-python3-runtime==4.9.3 einops fire termcolor sentencepiece \
	tiktoken torchdata av
# The framework that ARGS names, as `--framework NAME` or `--framework=NAME`.
NAMED := $(patsubst --framework=%,%,$(filter --framework=%,$(subst --framework ,--framework=,$(strip $(ARGS)))))
FRAMEWORK := $(filter $(FRAMEWORKS),$(NAMED))
APART := $(addprefix .venv/,$(filter deepspeed,$(NAMED)))
INSTALL := $(BIN)/python -m pip install -q --disable-pip-version-check -c constraints.txt
comma := ,
# The test tools are installed uncompiled, because few of their modules are ever imported; those are cached on first use.
unexport PYTHONDONTWRITEBYTECODE

# Without a terminal the swap cannot be confirmed interactively. --yes is safe: it only affects the demo's own fleet.
demo: .venv/with-demo $(FRAMEWORK:%=.venv/with-%) $(APART)
	@$(if $(APART),export PYTHONPATH="$(CURDIR)/$(APART)";) if [ -t 0 ]; then $(BIN)/gridctl demo $(ARGS); \
	else $(BIN)/gridctl demo --yes --reason "make demo without a terminal" $(ARGS); fi

# The only target that changes the machine, besides `ci`. It takes root.
system-packages:
	bash .ci/system-packages

# What the tests outside the matrix need, beyond the sample's needs.
test-tools: .venv/ready .venv/duckdb-1 .venv/old-typer .venv/deepspeed .venv/companions .venv/seaweedfs .venv/kubernetes

matrix-tools: .venv/with-torchtitan test-tools .venv/apptainer .venv/conda .venv/public .venv/launchers .venv/torchao .venv/python-3.10 \
	.venv/azurite $(RELEASES:%=.venv/releases/%)
	@bash .ci/system-packages --check || true

# A sample, by the marks `quick` and `costly`; `make test WHOLE=1`, as in CI, runs all but those marked `matrix`, and a few of those.
test: .venv/ready $(if $(WHOLE),test-tools)
	@bash .ci/system-packages --check || true
	$(PYTEST) $(if $(WHOLE),--turn=$(TURN) --draw-s=$(DRAW_S),--sample) $(RECORDING) $(ARGS)

# WHOLE=1 runs all cases marked `rotating`, and not a fifth. ARGS=FOLDER runs only that folder's cases. RESUME=FOLDER notes there what has passed, and leaves that out.
matrix: matrix-cases $(if $(ARGS),,matrix-examples matrix-torch matrix-slurm wheels lowest)
# pytest exits with 5 if no test is left.
resumable = $(if $(RESUME),mkdir -p "$(RESUME)" && { $(1) --resume="$$(cd "$(RESUME)" && pwd)/$@" || [ $$? = 5 ]; },$(1))

# torchao's cases run apart, since transformers imports it wherever it finds it.
matrix-cases: matrix-tools
	$(call resumable,$(PYTEST) -m "matrix and not alone" $(ROTATION) $(RECORDING) $(ARGS))
	$(call resumable,PYTHONPATH="$(CURDIR)/.venv/torchao" $(PYTEST) -m matrix -k of_torchao $(ROTATION) $(ARGS)) || [ $$? = 5 ]
	$(call resumable,$(PYTEST) -n0 -m alone $(ROTATION) $(ARGS)) || [ $$? = 5 ]

# The property tests, with new examples. Hypothesis marks them.
matrix-examples: .venv/ready
	$(call resumable,$(PYTEST) --hypothesis-profile many -m "hypothesis and not matrix" $(or $(ARGS),tests/unit tests/tui))

matrix-torch: newest-torch
	$(call resumable,PYTHON=$(BIN)/python bash .ci/newest-torch marked)
	$(call resumable,PYTHON=$(BIN)/python bash .ci/newest-torch long)

matrix-slurm: test-tools
	PYTHON=$(BIN)/python bash .ci/newer-slurm

newest-torch-tools: .venv/ready
	PYTHON=$(BIN)/python bash .ci/newest-torch install

newest-torch: newest-torch-tools
	PYTHON=$(BIN)/python bash .ci/newest-torch short

# The tables of docs/reference/frameworks.md.
support: matrix-tools
	-$(BIN)/python -m pytest -q -o junit_family=xunit1 --junitxml=.venv/support.xml \
		tests/real/train/test_frameworks.py tests/real/train/test_torchtitan.py tests/real/train/test_releases.py tests/real/train/test_parallelisms.py \
		tests/real/launch/test_lines.py tests/real/launch/test_programs.py tests/real/launch/test_on_a_workstation.py
	$(BIN)/python docs/support_table.py .venv/support.xml

# Decisions that no unit test checks. ARGS names the area: job, engine, fencing, tenants or paging.
mutants: .venv/ready .venv/mutants
	PYTHONPATH=.venv/mutants $(BIN)/python .ci/mutants.py $(ARGS)

bench: .venv/ready
	for script in benchmarks/*.py; do $(BIN)/python $$script || exit 1; done

# The manual as a site, in build/site. Its search needs a web server: python -m http.server -d build/site
docs: .venv/docs
	PYTHONPATH=.venv/docs NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build --strict -f docs/generate/mkdocs.yml

pictures: .venv/ready
	$(BIN)/python docs/pictures/make.py
	$(BIN)/python docs/pictures/diagnose.py
	$(BIN)/python recordings/make_guided_swap.py

lint: .venv/ready
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

types: .venv/ready
	$(BIN)/mypy

imports: .venv/ready
	$(BIN)/lint-imports

wheels lowest: .venv/ready
	WORKERS=$(WORKERS) bash .ci/$@

# What CI does before its tests, the longest first.
checks: types test-tools compiled docs lint imports

# Else each worker compiles all that the tests import, at the same time.
compiled: .venv/ready
	$(BIN)/python -m pytest -qq --collect-only >.venv/collected || { tail -n 50 .venv/collected; exit 1; }

ci:
	bash .ci/run

clean:
	rm -rf .venv .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache dist build

.venv/pyvenv.cfg:
	@test -n "$(PYTHON)" || { echo "Python 3.11, 3.12 or 3.13 is needed; make PYTHON=/path/to/python names one" >&2; exit 1; }
	"$(PYTHON)" -m venv .venv

# Each stamp file is rebuilt when the requirements change; otherwise a re-run costs nothing.
# What `make demo` needs: no framework and no test tool.
.venv/with-demo: pyproject.toml constraints.txt | .venv/pyvenv.cfg
	@echo "installing into .venv: the first time takes a few minutes" >&2
	$(INSTALL) -e '.[demo]'
	@touch $@

$(FRAMEWORKS:%=.venv/with-%): .venv/with-%: .venv/with-demo
	$(INSTALL) -e '.[$*]'
	@touch $@

# What every other target needs: the demo's packages, the frameworks and the test tools.
.venv/ready: pyproject.toml constraints.txt | .venv/pyvenv.cfg
	@echo "installing the test tools and frameworks into .venv: the first time takes a few minutes" >&2
	$(INSTALL) --no-compile -e '.[demo,$(subst $() ,$(comma),$(FRAMEWORKS)),dev]'
	@touch .venv/with-demo $(FRAMEWORKS:%=.venv/with-%) $@

.venv/with-torchtitan: .venv/ready
	$(INSTALL) -e '.[torchtitan]'
	@touch $@

# The extra `docs`, which nothing else needs.
.venv/docs: pyproject.toml constraints.txt | .venv/pyvenv.cfg
	rm -rf $@ $@.new
	$(BIN)/python -c 'import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["optional-dependencies"]["docs"], sep="\n")' \
		| $(INSTALL) --no-compile --target $@.new -r /dev/stdin
	@mv $@.new $@

# Kept apart, since Trainer and Accelerate behave differently once they can import it.
.venv/deepspeed: | .venv/with-demo
	DS_ACCELERATOR=cpu DS_BUILD_OPS=0 $(INSTALL) --no-deps --upgrade --target $@ $(DEEPSPEED)

# These are kept apart for the same reason.
.venv/public: .venv/ready
	$(INSTALL) --no-deps --upgrade --target $@ $(PUBLIC)

.venv/torchao: | .venv/ready
	$(INSTALL) --no-deps --upgrade --target $@ $(TORCHAO)

.venv/python-3.10: | .venv/ready
	@bash .ci/oldest-python

.venv/launchers: | .venv/ready
	$(INSTALL) --no-deps --upgrade --target $@ $(LAUNCHERS)

# Kept apart, since Trainer logs to every tracker that it can import.
.venv/companions: | .venv/ready
	rm -rf $@.new
	$(INSTALL) --no-compile --target $@.new $(COMPANIONS)
	@mv $@.new $@

.venv/apptainer .venv/conda .venv/seaweedfs: .venv/%: | .venv/pyvenv.cfg
	@if command -v $* >/dev/null; then :; \
	elif command -v micromamba >/dev/null \
		&& micromamba create -q -y -p "$(CURDIR)/$@" --override-channels -c conda-forge $* >/dev/null; then :; \
	else rm -rf $@; echo "skipping the tests with $*. To run them: install micromamba, or put $* on the PATH" >&2; fi

.venv/azurite: | .venv/pyvenv.cfg
	@npm install --silent --prefix $@ azurite@3.35.0 || { rm -rf $@; echo "skipping the test with Azure's emulator. To run it: install npm" >&2; }

.venv/releases/%: | .venv/ready
	$(BIN)/python -m pip install -q --disable-pip-version-check --no-deps --target $@ $($*)

# Only Cosmic Ray's operators are used, and they need no more than this.
.venv/mutants: | .venv/ready
	$(INSTALL) --no-deps --upgrade --target $@ cosmic-ray==8.9.0 parso==0.8.8

# The commands of earlier releases, which the tests of stored data run, use private names of this typer.
.venv/old-typer: | .venv/ready
	$(BIN)/python -m pip install -q --disable-pip-version-check --no-deps --target $@ typer==0.28.0

# The oldest DuckDB that exports support, installed next to the current one (a 20 MB wheel).
.venv/duckdb-1: .venv/ready
	@$(BIN)/python -m pip install -q --disable-pip-version-check --no-deps --target $@ 'duckdb==1.2.*' \
		|| echo "skipping the test that an older DuckDB reads an export. To run it: rm -rf $@; make $@" >&2
	@mkdir -p $@ && touch $@

.venv/kubernetes: | .venv/pyvenv.cfg
	@if command -v kube-apiserver >/dev/null; then :; \
	elif command -v micromamba >/dev/null \
		&& micromamba create -q -y -p "$(CURDIR)/$@" --override-channels -c conda-forge $(KUBERNETES) >/dev/null; then :; \
	else rm -rf $@; echo "skipping the tests with Kubernetes. To run them: install micromamba, or put kube-apiserver, kubectl and helm on the PATH" >&2; fi
