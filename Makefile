# make run          builds what a node needs, then starts one on loopback
# make check        runs the lint and the unit tests, which start no server: use it after each edit
# make test         builds, then runs the smoke tests: does kvnode work on this machine?
# make test-full    runs all but the slow tests, including the comparisons with etcd
# make bench        compares kvnode with etcd on this machine
# make docs-serve   shows the documentation on http://127.0.0.1:8000
#
# CONTRIBUTING.md explains the other targets.

# Tests start many processes, so cache bytecode even if the environment disables it.
unexport PYTHONDONTWRITEBYTECODE

VENV := .venv
PY := $(VENV)/bin/python
DIST := dist
QUICK := -m "not slow and not clients and not deploy"

setup:
	@sh tools/setup.sh dev

run:
	@sh tools/setup.sh run
	@exec $(VENV)/bin/kvnode serve $(ARGS)

lint: setup
	@$(PY) -m tools.checks

check: lint
	@$(PY) -m pytest -n auto --maxprocesses $$(($$(nproc) + 1)) $(QUICK) \
	  -o testpaths=tests/unit $(ARGS)

test:
	@sh tools/setup.sh smoke
	@$(PY) -m pytest -n auto --smoke $(QUICK) $(ARGS)

test-full: setup
	@$(PY) -m pytest -n auto $(QUICK) $(ARGS)

explore: setup
	@$(PY) -m tools.explore --seconds $(or $(SECONDS),900) $(if $(SEED),--seed $(SEED))

test-slow: setup
	@$(PY) -m pytest -m "slow and not deploy" $(ARGS)

test-clients: setup
	@$(PY) -m pytest -m clients $(ARGS)

test-deploy: setup
	@$(PY) -m pytest -m deploy -rs $(ARGS)

test-fresh: setup
	@$(PY) -m tests.deploy.fresh $(if $(PYTHON_DIR),--python-dir "$(PYTHON_DIR)") \
	  $(if $(KEEP),--keep "$(KEEP)") $(if $(FULL),--full) -- $(ARGS)

test-arm64: export KVNODE_TEST_ARM64 := $(CURDIR)/build/arm64/source
test-arm64: setup
	@bash tools/build_arm64.sh
	@cd "$$KVNODE_TEST_ARM64" && $(PY) -m pytest -n $$(nproc) $(QUICK) tests/unit/core
	@$(PY) -m pytest --no-skips tests/cluster/versions/test_two_processors.py

bench: setup
	@$(PY) -m bench $(ARGS)

bench-large: setup
	@$(PY) -m bench --large --seconds 5 $(ARGS)

bench-publish: setup
	@$(PY) -m bench.publish

bench-core: setup
	@$(PY) -m pytest bench/micro --benchmark-only --benchmark-columns=min,median,rounds \
	  --benchmark-max-time=0.3 --benchmark-time-unit=us --benchmark-sort=fullname $(ARGS)

bench-costs: setup
	@$(PY) -m bench.costs $(ARGS)

bench-storm: setup
	@$(PY) -m bench.storm $(ARGS)

bench-first-run: setup
	@$(PY) -m bench.first_run $(ARGS)

bench-instructions: setup
	@$(PY) -m bench.instructions $(ARGS)

bench-network: setup
	@$(PY) -m bench.network $(ARGS)

bench-stores: setup
	@$(PY) -m bench.large_stores $(ARGS)

sim: setup
	@$(PY) -m tests.sim --seed $(or $(SEED),0) $(ARGS)

sim-many: setup
	@$(PY) -m tests.sim --seconds $(or $(SECONDS),600) $(if $(FIRST),--first $(FIRST)) --jobs $(or $(JOBS),1) $(ARGS)

sim-bugs: setup
	@$(PY) -m tests.sim.bugs $(ARGS)

fuzz: setup
	@$(PY) -m tests.fuzz.cluster --seconds $(or $(SECONDS),600) --seed $(or $(SEED),0) $(ARGS)

fuzz-sanitized:
	@sh tools/setup.sh fuzz
	@$(MAKE) -s fuzz ARGS="--sanitized $(ARGS)"

fuzz-guided:
	@sh tools/setup.sh fuzz
	@$(PY) -m tests.fuzz.guided --seconds $(or $(SECONDS),180) --seed $(or $(SEED),0) $(ARGS)

leaks: setup
	@$(PY) -m tests.leaks $(ARGS)

soak: setup
	@$(PY) -m tests.soak --seconds $(or $(SECONDS),3600) --seed $(or $(SEED),0) $(ARGS)

# The report is printed even if a test fails. coverage can't see into compiled modules.
coverage: setup
	@rm -rf build/coverage
	@KVNODE_FROM_SOURCE=1 $(PY) -m coverage run -m pytest -n auto $(QUICK) $(ARGS); \
	  status=$$?; $(PY) -m coverage combine -q && $(PY) -m coverage report && exit $$status

# Prints which share of the lines that `make test-full` reaches `make test` reaches too.
coverage-smoke: TOTAL = $(PY) -m coverage report --format=total --precision=3
coverage-smoke:
	@$(MAKE) coverage ARGS=--smoke && smoke=$$($(TOTAL)) && $(MAKE) coverage ARGS= \
	  && $(PY) -c "print(f'The smoke tests reach {$$smoke / $$($(TOTAL)):.1%} of these lines.')"

# auditwheel bundles LMDB and nghttp2, and checks that the wheel runs with glibc 2.24.
wheel: setup
	@plain=$$(mktemp -d) && trap 'rm -r "$$plain"' EXIT \
	  && $(PY) -m build --quiet --no-isolation --sdist --wheel -o "$$plain" \
	  && PATH="$(abspath $(VENV))/bin:$$PATH" auditwheel repair \
	    --plat manylinux_2_24_$$(uname -m) -w $(DIST) "$$plain"/*.whl \
	  && mv "$$plain"/*.tar.gz $(DIST)

release:
	@sh tools/setup.sh release
	@$(PY) -m tools.release $(DIST)

docs:
	@sh tools/setup.sh docs
	@$(PY) -m mkdocs build $(ARGS)

docs-serve:
	@sh tools/setup.sh docs
	@$(PY) -m mkdocs serve --livereload --no-strict $(ARGS)

data-rewrite: setup
	@KVNODE_REWRITE=1 $(PY) -m pytest -q tests/unit/raft tests/unit/state tests/docs/test_pages.py \
		tests/unit/base/test_codes.py tests/docs/test_protocol_page.py tests/unit/backup/test_scripts.py \
		tests/docs/test_command_pages.py tests/docs/test_api_pages.py tests/unit/base/test_trees.py

clean:
	rm -rf build kvnode.egg-info $(VENV)
	find kvnode tests/ext -name '*.so' -delete

.PHONY: setup run check test explore test-slow test-clients test-deploy test-fresh test-arm64 \
  bench bench-large bench-publish bench-core bench-costs bench-storm bench-network bench-stores \
  sim sim-many sim-bugs fuzz fuzz-sanitized fuzz-guided soak leaks coverage docs docs-serve \
  test-full coverage-smoke bench-first-run bench-instructions lint wheel release data-rewrite clean
