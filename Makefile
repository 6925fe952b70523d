# Start with `make run` or `make test`. Each target first sets up .venv, which is quick if it is up to date.
.PHONY: run quick test test-system test-servers check bench faults mutants test-slow release-check seeds ageing audit lab-up lab-down docs docs-site page package install release release-site check-tag lock pin-python pin-nats-server clean setup
.DEFAULT_GOAL := run

HOSTS ?= 3
FAULTS ?= 20
LAB ?= .vmpool/lab
PYTHON := .venv/bin/python

run:
	@deploy/setup.sh --to-run
	@deploy/demo.sh

# The static checks and the unit tests.
quick: setup
	@deploy/run-tests.sh quick

# Also one test each with a real NATS server, libvirt, migration, failover and browser.
test:
	@deploy/setup.sh --for-tests
	@deploy/run-tests.sh test

# All other tests of CI: simulations, and tests with real processes.
test-system:
	@deploy/setup.sh --for-tests
	@deploy/run-tests.sh system

# Tests on virtual servers with KVM and AppArmor, for each of RELEASES. Requires root, and an idle machine.
SERVER_TESTS ?= tests/servers
test-servers:
	@deploy/setup.sh --for-servers
	@failed=0; for release in $(RELEASES); do \
		VMPOOL_SERVERS_RELEASE=$$release $(PYTHON) -m pytest --verbose --durations=0 $(SERVER_TESTS) || failed=1; \
	done; exit $$failed

# Only the static checks.
check: setup
	@.venv/bin/poe check

bench: setup
	@$(PYTHON) -m bench

faults: setup
	@$(PYTHON) -m bench.faults --faults $(FAULTS)

# Mutation testing: checks that the tests detect the planted bugs, and a sample of generated ones.
SAMPLE ?= 100
SAMPLE_SEED ?= 0
mutants:
	@deploy/setup.sh --for-tests
	@$(PYTHON) -m tests.mutants --sample=$(SAMPLE) --seed=$(SAMPLE_SEED)

# Together, these two run every test that CI does not. Both require root, and resume at the test file
# where they stopped. CHECK has areas and options, as in CHECK="servers --minutes 120".
test-slow:
	@deploy/setup.sh --for-release-check
	@$(PYTHON) -m deploy.release_check --slow $(CHECK)

# The gate of a release: four hours, on one clean commit.
release-check:
	@deploy/setup.sh --for-release-check
	@$(PYTHON) -m deploy.release_check $(CHECK)

# An open-ended campaign: simulates SEEDS random pools, once with all fault types and once with half of them.
# Two cores simulate about 1,300 pools per hour. A run with the same FIRST_SEED resumes the campaign.
SEEDS ?= 50000
FIRST_SEED ?= $(shell date +%Y%m)000000
seeds: setup
	@mkdir -p .vmpool; failed=0; for faults in '' swarm; do \
		nice .venv/bin/vmpool sim --seed $(FIRST_SEED) --seeds $(SEEDS) --faults "$$faults" --resume .vmpool/seeds.jsonl || failed=1; \
	done; exit $$failed

# Runs the ageing tests for all their simulated days. `make test-slow` runs a part of them.
ageing:
	@deploy/setup.sh --for-release-check
	@$(PYTHON) -m pytest -m nightly tests/e2e/test_ageing.py

# Fails if an installed dependency has a known vulnerability. CI only warns about them.
audit: setup
	@$(PYTHON) -m pytest -q -W error:known tests/linters/test_known_vulnerabilities.py

lab-up: setup
	@.venv/bin/vmpool lab up --hosts $(HOSTS) --data $(LAB)

lab-down: setup
	@.venv/bin/vmpool lab down --data $(LAB)

docs: setup
	@.venv/bin/poe docs

# Builds the documentation as a searchable website in build/docs-site, and checks its links.
docs-site: setup
	@.venv/bin/poe docs-site

# Rebuilds the web UI after a change in ui/src.
page: setup
	@PATH="$(CURDIR)/.venv/bin:$$PATH" ui/build.sh

# Builds a wheel and a .deb package in dist/. The package is for the Debian or Ubuntu release of the build machine.
package:
	@deploy/setup.sh --to-run
	@deploy/package/build.sh

# Builds the package, and installs it on this machine. Requires root.
install:
	@deploy/package/build-and-install.sh

# Builds a release: a signed apt repository with packages for several Debian releases. Requires root.
RELEASES ?= bookworm trixie
REPOSITORY ?= dist/repository
release: setup
	@SIGNING_KEY='$(SIGNING_KEY)' $(PYTHON) -m deploy.package.release $(REPOSITORY) $(RELEASES)

# Builds the website of the release TAG in build/docs-site: the documentation, with the repository in apt/.
release-site: check-tag docs-site release
	@cp --recursive '$(REPOSITORY)' build/docs-site/apt

VERSION = $(shell sed -n 's/^version = "\(.*\)"$$/\1/p' pyproject.toml)
check-tag:
	@[ "$$TAG" = v$(VERSION) ] || { echo "release: the tag '$$TAG' does not match the version in pyproject.toml: use TAG=v$(VERSION)" >&2; exit 1; }

# Writes requirements/*.txt from pyproject.toml. UPGRADE lists the packages to upgrade, or is "all".
lock:
	@deploy/setup.sh --to-run
	@$(PYTHON) -m deploy.package.lock $(UPGRADE)

# Pins conda-forge's newest build of the series in .python-version in deploy/dependencies/python.json.
pin-python:
	@deploy/setup.sh --to-run
	@$(PYTHON) -m pip install --quiet --require-hashes --requirement requirements/conda-forge.txt
	@$(PYTHON) -m deploy.dependencies.conda_forge pin

# Pins Debian testing's current version of nats-server in deploy/dependencies/nats-server.json.
pin-nats-server:
	@deploy/setup.sh --to-run
	@$(PYTHON) -m deploy.dependencies.nats_server pin

setup:
	@deploy/setup.sh

clean:
	rm -rf build dist .venv .mypy_cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis .coverage *.egg-info
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
