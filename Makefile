# The way in: `make run` and `make test`. Each target sets up .venv (quick when that is done) and runs one command of it.
.PHONY: run test check bench faults mutants nightly audit lab-up lab-down docs page package release lock pin-nats-server clean setup
.DEFAULT_GOAL := run

HOSTS ?= 3
FAULTS ?= 20
LAB ?= .vmpool/lab
PYTHON := .venv/bin/python

run:
	@deploy/setup.sh --to-run
	@deploy/demo.sh

test:
	@deploy/setup.sh --for-tests
	@deploy/run-tests.sh

check: setup
	@.venv/bin/poe check

bench: setup
	@$(PYTHON) -m bench

faults: setup
	@$(PYTHON) -m bench.faults --faults $(FAULTS)

# Whether the tests catch faults that are planted in a copy of the code.
mutants: setup
	@$(PYTHON) -m tests.mutants

# What is too long for `make test`, step by step; broken off, it goes on where it was. SEEDS: how many random pools are
# simulated with all faults, and again with half of them; two cores simulate 3,500 to 7,500 an hour.
SEEDS ?= 50000
nightly:
	@deploy/setup.sh --for-tests
	@SEEDS=$(SEEDS) deploy/run-nightly.sh

# Whether vulnerabilities are known of what is installed: `make test` tells them too, but does not fail of them.
audit: setup
	@$(PYTHON) -m pytest -q -W error:known tests/linters/test_known_vulnerabilities.py

lab-up: setup
	@.venv/bin/vmpool lab up --hosts $(HOSTS) --data $(LAB)

lab-down: setup
	@.venv/bin/vmpool lab down --data $(LAB)

docs: setup
	@.venv/bin/poe docs

# The web page, after a change in ui/src.
page: setup
	@PATH="$(CURDIR)/.venv/bin:$$PATH" ui/build.sh

# What machines install, into dist/: a wheel and a package for the release of Debian or Ubuntu on which this runs.
package:
	@deploy/setup.sh --to-run
	@deploy/package/build.sh

# What a release consists of: packages of several releases of Debian, signed, as a repository for apt. Needs root.
RELEASES ?= bookworm trixie
REPOSITORY ?= dist/repository
release: setup
	@SIGNING_KEY='$(SIGNING_KEY)' $(PYTHON) -m deploy.package.release $(REPOSITORY) $(RELEASES)

# Writes requirements/*.txt from pyproject.toml. UPGRADE names packages that get their newest version, or is "all".
lock:
	@deploy/setup.sh --to-run
	@$(PYTHON) -m deploy.dependencies.lock $(UPGRADE)

# Pins the nats-server that Debian testing has now, in requirements/nats-server.json.
pin-nats-server:
	@deploy/setup.sh --to-run
	@$(PYTHON) -m deploy.dependencies.nats_server pin

setup:
	@deploy/setup.sh

clean:
	rm -rf build dist .venv .mypy_cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis .coverage *.egg-info
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
