# `make help` lists the targets by purpose. It prints the comments that start with "##".

# Tests start many processes, so cache bytecode even if the environment disables it.
unexport PYTHONDONTWRITEBYTECODE

VENV := .venv
PY := $(VENV)/bin/python
DIST := dist
QUICK := -m "not slow and not clients and not deploy"

## Build and run

setup: ## install the packages into .venv, and compile
	@sh tools/setup.sh dev

run: ## start a node on localhost:2379
	@sh tools/setup.sh run
	@exec $(VENV)/bin/kvnode serve $(ARGS)

clean: ## remove the build and .venv
	rm -rf build kvnode.egg-info $(VENV)
	find kvnode tests/ext -name '*.so' -delete

help: ## print this list
	@awk -F ':.* ## ' '/^## / { print gap substr($$0, 4); gap = "\n" } \
	  /^[a-z].* ## / { printf "  %-19s %s\n", $$1, $$2 }' Makefile

## Test a change (CONTRIBUTING.md)

lint: setup ## check formatting, types, import layers and file sizes
	@$(PY) -m tools.checks

lint-all: lint ## also lint Go, JavaScript and shell; needs Go, Node.js and micromamba
	@$(PY) -m tools.linters

check: lint ## run the lint and the unit tests: after each edit
	@$(PY) -m pytest -n auto --maxprocesses $$(($$(nproc) + 1)) $(QUICK) \
	  -o testpaths=tests/unit $(ARGS)

test: ## run the smoke tests: does kvnode work on this machine?
	@sh tools/setup.sh smoke
	@$(PY) -m pytest -n auto --smoke $(QUICK) $(ARGS)

test-full: setup ## run all but the slow tests: before a commit
	@$(PY) -m pytest -n auto $(QUICK) $(ARGS)

data-rewrite: setup ## regenerate the reference pages and the expected outputs
	@KVNODE_REWRITE=1 $(PY) -m pytest -q tests/unit/raft tests/unit/state tests/docs/test_pages.py \
		tests/unit/base/test_codes.py tests/docs/test_protocol_page.py tests/unit/backup/test_scripts.py \
		tests/docs/test_command_pages.py tests/docs/test_api_pages.py tests/unit/base/test_trees.py \
		tests/integration/pipeline/test_scripts.py

## Longer tests (docs/internals/testing.md)

peers: setup ## build etcd and the tests' other Go programs in advance
	@$(PY) -c 'from tests.support.servers import etcd; etcd.build_all()'

test-slow: setup ## sanitizers, power cuts, kills and upgrades
	@$(PY) -m pytest -m "slow and not deploy" $(ARGS)

test-clients: setup ## etcdctl, etcd's clients in five languages, pandas and Polars
	@$(PY) -m pytest -m clients $(ARGS)

test-deploy: setup ## the release tarball, and the files in deploy/
	@$(PY) -m pytest -m deploy -rs $(ARGS)

test-upstream: setup ## the tests that etcd and Kubernetes have written
	@$(PY) -m tests.upstream $(ARGS)

test-fresh: setup ## `make run` and `make test` on a bare Debian; needs root
	@$(PY) -m tests.deploy.fresh $(if $(PYTHON_DIR),--python-dir "$(PYTHON_DIR)") \
	  $(if $(KEEP),--keep "$(KEEP)") $(if $(FULL),--full) -- $(ARGS)

test-arm64: export KVNODE_TEST_ARM64 := $(CURDIR)/build/arm64/source
test-arm64: setup ## the core and a mixed-architecture cluster, under qemu
	@bash tools/build_arm64.sh
	@cd "$$KVNODE_TEST_ARM64" && $(PY) -m pytest -n $$(nproc) $(QUICK) \
	  tests/unit/core tests/unit/net tests/unit/server/gateway
	@$(PY) -m pytest --no-skips tests/cluster/versions/test_two_processors.py

# The report is printed even if a test fails. coverage can't see into compiled modules.
coverage: setup ## the Python lines that `make test-full` reaches
	@rm -rf build/coverage
	@KVNODE_FROM_SOURCE=1 $(PY) -m coverage run -m pytest -n auto $(QUICK) $(ARGS); \
	  status=$$?; $(PY) -m coverage combine -q && $(PY) -m coverage report && exit $$status

## Search for bugs (docs/internals/testing.md)

explore: setup ## randomized tests with new seeds: after a larger change
	@$(PY) -m tools.explore --seconds $(or $(SECONDS),900) $(if $(SEED),--seed $(SEED))

sim: setup ## one SEED of the simulated cluster; ARGS=--planned has no faults
	@$(PY) -m tests.sim --seed $(or $(SEED),0) $(ARGS)

sim-many: setup ## new seeds, or those from FIRST on, for SECONDS (600)
	@$(PY) -m tests.sim --seconds $(or $(SECONDS),600) $(if $(FIRST),--first $(FIRST)) --jobs $(or $(JOBS),1) $(ARGS)

sim-bugs: setup ## check that the simulator catches injected bugs
	@$(PY) -m tests.sim.bugs $(ARGS)

# coverage can't see into compiled modules, so the typed ones run from source.
sim-coverage: setup ## the branches of Raft, consensus and the gateway that 22 seeds reach
	@KVNODE_FROM_SOURCE=1 $(PY) -m tests.sim.branches

fuzz: setup ## attack every listener for SECONDS (600)
	@$(PY) -m tests.fuzz.cluster --seconds $(or $(SECONDS),600) --seed $(or $(SEED),0) $(ARGS)

fuzz-sanitized: ## the same attacks, on nodes with ASan and UBSan
	@sh tools/setup.sh fuzz
	@$(MAKE) -s fuzz ARGS="--sanitized $(ARGS)"

fuzz-guided: ## each target in tests/fuzz for SECONDS (180), with atheris
	@sh tools/setup.sh fuzz
	@$(PY) -m tests.fuzz.guided --seconds $(or $(SECONDS),180) --seed $(or $(SEED),0) $(ARGS)

soak: setup ## real programs under faults, for SECONDS (3600)
	@$(PY) -m tests.soak --seconds $(or $(SECONDS),3600) --seed $(or $(SEED),0) $(ARGS)

leaks: setup ## repeat the soak test's events to find memory leaks
	@$(PY) -m tests.leaks $(ARGS)

## Measure performance (docs/internals/measuring.md)

bench: setup ## compare kvnode with etcd and NATS on this machine
	@$(PY) -m bench $(ARGS)

bench-large: setup ## the longer comparisons
	@$(PY) -m bench --large --seconds 5 $(ARGS)

bench-wide: setup ## every operation through every interface, against etcd
	@$(PY) -m bench.wide $(ARGS)

bench-instructions: setup ## check whether a change slows the request path
	@$(PY) -m bench.instructions $(ARGS)

bench-core: setup ## micro-benchmarks of the Cython modules
	@$(PY) -m pytest bench/micro --benchmark-only --benchmark-columns=min,median,rounds \
	  --benchmark-max-time=0.3 --benchmark-time-unit=us --benchmark-sort=fullname $(ARGS)

bench-costs: setup ## search for requests that stall a node
	@$(PY) -m bench.costs $(ARGS)

bench-imports: setup ## the importer's CPU time, against a minimal script
	@$(PY) -m bench.imports $(ARGS)

bench-gate: setup ## count the right and wrong verdicts of a relative objective
	@$(PY) -m bench.gate $(ARGS)

bench-storm: setup ## connection storms and bursts, against etcd
	@$(PY) -m bench.storm $(ARGS)

bench-network: setup ## network faults, against etcd; needs root
	@$(PY) -m bench.network $(ARGS)

bench-planned: setup ## restarts, upgrades and changes of members under a checked load
	@$(PY) -m bench.planned $(ARGS)

bench-stores: setup ## large stores on an emulated cloud disk; needs root
	@$(PY) -m bench.large_stores $(ARGS)

bench-first-run: setup ## time `make run` and `make test` in a fresh clone
	@$(PY) -m bench.first_run $(ARGS)

bench-publish: setup ## write the results into the README and the benchmarks page
	@$(PY) -m bench.publish

## Documentation (docs/internals/common-changes.md)

docs: ## build the site in build/site
	@sh tools/setup.sh docs
	@$(PY) -m mkdocs build $(ARGS)

docs-serve: ## show the site on http://127.0.0.1:8000
	@sh tools/setup.sh docs
	@$(PY) -m mkdocs serve --livereload --no-strict $(ARGS)

## Release (docs/internals/releasing.md)

# auditwheel bundles LMDB and nghttp2, and checks that the wheel runs with glibc 2.24.
# lmdb_store is always compiled again, because `pip install .` may have cached it with another LMDB.
wheel: setup ## build a wheel and a source package in dist/
	@sh tools/release/check_lmdb.sh
	@rm -f build/extensions/kvnode/_core/storage/lmdb_store.*
	@plain=$$(mktemp -d) && trap 'rm -r "$$plain"' EXIT \
	  && $(PY) -m build --quiet --no-isolation --sdist --wheel -o "$$plain" \
	  && PATH="$(abspath $(VENV))/bin:$$PATH" auditwheel repair \
	    --plat manylinux_2_24_$$(uname -m) -w $(DIST) "$$plain"/*.whl \
	  && mv "$$plain"/*.tar.gz $(DIST)

release: ## build the release tarball in dist/
	@sh tools/setup.sh release
	@$(PY) -m tools.release $(DIST)

.PHONY: setup run check test explore test-slow test-clients test-deploy test-fresh test-arm64 \
  bench bench-large bench-publish bench-core bench-costs bench-storm bench-network bench-stores \
  bench-gate sim sim-many sim-bugs sim-coverage fuzz fuzz-sanitized fuzz-guided soak leaks coverage docs \
  docs-serve test-full test-upstream help bench-first-run bench-instructions lint wheel release \
  data-rewrite peers clean bench-planned bench-imports bench-wide lint-all
