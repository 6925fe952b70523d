"""The steps of the release check, in the order in which they run.

A step selects its tests by directory and marker, so a new test needs no change here. A step names
single files only for exceptions, such as a second run with other settings.
tests/test_release_check_steps.py fails if a test belongs neither to CI nor to a step.
"""

from collections.abc import Collection, Iterable
from dataclasses import KW_ONLY, dataclass
from typing import Final

TEST_FILES: Final = "test_*.py"


@dataclass(frozen=True)
class Step:
    """One pytest run, or one command.

    `{seed}` in `environment`, `options` and `command` stands for the seed of the whole check.

    Attributes:
        subject: a few words for the page of results.
        minutes: the estimated duration. Recorded durations replace it.
        minutes_max: the time after which a file or the command has failed.
        paths, ignored: the directories and files that the step includes, and those it leaves out.
        markers, without: a test must have all of the former markers, and none of the latter.
        workers: the number of files that run concurrently, for tests that mostly wait.
        release: the Debian release on which the step runs. A command always gets a minimal system
            of that release, and pytest only if this machine has another release.
        stop_command: stops what the step may leave running outside its temporary directory.
    """

    name: str
    subject: str
    _: KW_ONLY
    minutes: float
    minutes_max: float = 60
    paths: tuple[str, ...] = ()
    ignored: tuple[str, ...] = ()
    markers: tuple[str, ...] = ("nightly",)
    without: tuple[str, ...] = ()
    workers: int = 1
    environment: tuple[str, ...] = ()
    options: tuple[str, ...] = ()
    command: tuple[str, ...] = ()
    release: str = ""
    stop_command: tuple[str, ...] = ()

    @property
    def area(self) -> str:
        """The part of the name before the first hyphen, which related steps share."""
        return self.name.partition("-")[0]

    @property
    def marker_expression(self) -> str:
        """The value of pytest's option -m."""
        return " and ".join([*self.markers, *(f"not {marker}" for marker in self.without)])

    def has_file(self, file: str) -> bool:
        """Return whether the step looks for its tests in this file."""
        return is_below(file, self.paths) and not is_below(file, self.ignored)

    def has_markers(self, markers: Collection[str]) -> bool:
        """Return whether the step selects a test with these markers from its files."""
        return all(x in markers for x in self.markers) and not any(
            x in markers for x in self.without
        )


def is_below(file: str, paths: Iterable[str]) -> bool:
    """Return whether a file is one of the paths, or inside one of them."""
    return any(f"{file}/".startswith(f"{path}/") for path in paths)


PYTHON: Final = ".venv/bin/python"
DEBIAN: Final = {"12": "bookworm", "13": "trixie"}
# The environment of all tests: see tests/support/repetitions.py. A prebuilt package could be that
# of another commit or release.
ENVIRONMENT: Final = ("VMPOOL_LENGTH_PERCENT=25", "VMPOOL_PACKAGE=")
# The estimated minutes of the longest files, until the record has their durations.
LONG_FILES: Final = {
    "tests/contract/storage/test_machine_luns.py": 20,
    "tests/contract/storage/test_other_kernel.py": 37,
    "tests/contract/storage/test_other_kernel_lvm.py": 60,
    "tests/e2e/cluster/test_load_balancing.py": 25,
    "tests/e2e/lab/test_confined_moves.py": 60,
    "tests/e2e/lab/test_debian_upgrade.py": 40,
    "tests/e2e/lab/test_deploy_guide.py": 15,
    "tests/e2e/lab/test_fault_matrix.py": 45,
    "tests/e2e/lab/test_guides.py": 30,
    "tests/e2e/lab/test_load_balancing.py": 38,
    "tests/e2e/lab/test_mixed_pool.py": 35,
    "tests/e2e/lab/test_operation_matrix.py": 25,
    "tests/e2e/lab/test_outages.py": 45,
    "tests/e2e/lab/test_releases.py": 30,
    "tests/e2e/lab/test_san_faults.py": 70,
    "tests/e2e/operation_matrix/test_cells.py": 35,
    "tests/e2e/test_ageing.py": 45,
    "tests/e2e/test_load_balancing.py": 17,
    "tests/servers/test_watchdog.py": 20,
}
# Each of these files occupies about one CPU for a long time. The first three bring their own
# kernel, and run the storage tests that this machine's kernel may have no drivers for.
STORAGE: Final = (
    "tests/contract/storage/test_other_kernel.py",
    "tests/contract/storage/test_other_kernel_lvm.py",
    "tests/contract/storage/test_machine_luns.py",
    "tests/e2e/test_ageing.py",
)
# Nothing may run beside these files. The first two overload the machine on purpose, and the last
# one has a time limit that includes the start of QEMU.
ALONE: Final = tuple(
    f"tests/e2e/lab/test_{x}.py" for x in ("load_balancing", "short_leases", "nfs_locks")
)
# These files run on Debian 13 only. They test little that differs on Debian 12, where other files
# test the package, the units, the updates, and guests under that release's libvirt and QEMU.
ONLY_ON_13: Final = (
    *(f"tests/e2e/lab/test_{x}.py" for x in ("fault_matrix", "forecast", "simulated_from_log")),
    *(f"tests/e2e/lab/test_{x}.py" for x in ("second_factor", "web_ui_tasks", "xen_orchestra")),
    *(f"tests/e2e/lab/test_{x}.py" for x in ("backup_schedules", "debian_life", "earlier_build")),
    *(f"tests/e2e/lab/test_{x}.py" for x in ("cloned_machines", "reinstalled_machines")),
    *(f"tests/e2e/lab/test_{x}.py" for x in ("second_site_faults", "update_with_replication")),
    *(f"tests/servers/test_{x}.py" for x in ("cloud_init", "fence_agent", "make_run")),
    *(f"tests/servers/test_{x}.py" for x in ("rate_limits", "validate_apparmor")),
)
# These directories test the release's libvirt, QEMU and restic.
PROGRAMS: Final = ("tests/contract", "tests/integration/backup")
# The subset of Playwright that tests/support/webdriver implements suffices for these files.
WEB_UI: Final = (
    "tests/e2e/test_web_ui.py",
    "tests/e2e/test_web_ui_administration.py",
    "tests/e2e/test_web_ui_networks.py",
    "tests/e2e/cluster/test_web_ui_tasks.py",
)
# The second part counts the situations of both parts.
CAMPAIGN: Final = """
.venv/bin/vmpool sim --seeds 500 --resume $TMPDIR/seeds --seed {seed}000; first=$?
.venv/bin/vmpool sim --seeds 500 --resume $TMPDIR/seeds --seed {seed}500 --faults swarm \
--require-situations && exit $first
"""
RESTORE_CAMPAIGN: Final = """
.venv/bin/vmpool sim --restore --seeds 500 --resume $TMPDIR/seeds --seed {seed}000
"""
OPERATION_CAMPAIGN: Final = """
.venv/bin/vmpool sim --install --seeds 200 --resume $TMPDIR/seeds --seed {seed}000; first=$?
.venv/bin/vmpool sim --move --seeds 300 --resume $TMPDIR/seeds --seed {seed}000 && exit $first
"""
FAULTS: Final = (PYTHON, "-m", "bench.faults", "--seed={seed}")

STEPS: Final = (
    Step(
        "audit",
        "known vulnerabilities",
        minutes=1,
        paths=("tests/linters/test_known_vulnerabilities.py",),
        markers=(),
        options=("-W", "error:known"),
    ),
    Step(
        "others",
        "slow tests of no other step",
        minutes=15,
        paths=("tests",),
        ignored=(*PROGRAMS, "tests/e2e", "tests/servers", "tests/sim"),
        without=("ceph", "installed"),
        workers=3,
        environment=("VMPOOL_FUZZ_SEED={seed}",),
    ),
    Step(
        "pools",
        "real processes, simulated hosts",
        minutes=35,
        paths=("tests/e2e",),
        ignored=("tests/e2e/lab", *STORAGE),
        without=("ceph", "installed"),
        workers=3,
    ),
    Step(
        "lab-shared",
        "real hosts in namespaces",
        minutes=130,
        minutes_max=110,
        paths=("tests/e2e/lab",),
        ignored=ALONE,
        without=("ceph", "installed"),
        workers=3,
        environment=("VMPOOL_SEED={seed}",),
    ),
    Step("lab-overload", "real hosts that need both CPUs", minutes=50, paths=ALONE),
    *(
        Step(
            f"programs-{number}",
            f"libvirt, QEMU and restic of Debian {number}",
            minutes=15,
            paths=PROGRAMS,
            ignored=STORAGE,
            without=("ceph", "installed"),
            workers=3,
            release=release,
        )
        for number, release in DEBIAN.items()
    ),
    *(
        Step(
            f"ceph-{number}",
            f"Ceph of Debian {number}",
            minutes=16,
            paths=("tests",),
            ignored=("tests/servers",),
            markers=("ceph",),
            without=("installed",),
            workers=4,
            release=release,
        )
        for number, release in DEBIAN.items()
    ),
    *(
        Step(
            f"installed-{number}",
            f"the package on Debian {number}",
            minutes=40 if number == "12" else 70,
            minutes_max=90,
            paths=("tests",),
            ignored=("tests/servers", *(ONLY_ON_13 if number == "12" else ())),
            markers=("installed",),
            workers=3,
            environment=(f"VMPOOL_LAB_RELEASE={release}",),
        )
        for number, release in DEBIAN.items()
    ),
    Step(
        "storage",
        "ageing, and drivers under User Mode Linux",
        minutes=80,
        minutes_max=110,
        paths=STORAGE,
        workers=3,
        environment=("VMPOOL_AGEING_SEED={seed}",),
    ),
    *(
        Step(
            f"browsers-{browser}",
            "the web UI",
            minutes=15,
            paths=WEB_UI,
            markers=(),
            without=("lab",),
            workers=2,
            environment=(f"VMPOOL_BROWSER={browser}",),
        )
        for browser in ("firefox", "webkit")
    ),
    Step("sim-slow", "slow simulations", minutes=15, paths=("tests/sim",), workers=2),
    Step(
        "sim-regressions",
        "every seed that ever failed",
        minutes=12,
        paths=("tests/sim/test_simulation.py", "tests/sim/test_protection.py"),
        markers=(),
        without=("nightly",),
        environment=("VMPOOL_SIM_SEEDS=200",),
    ),
    Step(
        "sim-seeds",
        "1,000 fresh seeds",
        minutes=45,
        minutes_max=120,
        command=("sh", "-c", CAMPAIGN),
    ),
    Step(
        "sim-restores",
        "500 fresh seeds with a pool restore",
        minutes=25,
        minutes_max=120,
        command=("sh", "-c", RESTORE_CAMPAIGN),
    ),
    Step(
        "sim-operations",
        "200 fresh seeds with installations, and 300 with moves",
        minutes=55,
        minutes_max=150,
        command=("sh", "-c", OPERATION_CAMPAIGN),
    ),
    Step(
        "examples",
        "fresh examples of Hypothesis",
        minutes=15,
        paths=("tests",),
        ignored=("tests/servers",),
        markers=("hypothesis",),
        without=("nightly",),
        workers=2,
        environment=(
            *("HYPOTHESIS_PROFILE=nightly", "VMPOOL_EXAMPLES=500", "VMPOOL_POOL_EXAMPLES=100"),
            *("VMPOOL_SIM_EXAMPLES=200", "VMPOOL_SITES_EXAMPLES=60"),
        ),
        options=("--hypothesis-seed={seed}",),
    ),
    Step("faults-simulated", "20 injections", minutes=7, command=FAULTS),
    Step("faults-lab", "20 injections on QEMU", minutes=8, command=(*FAULTS, "--hypervisor=lab")),
    Step(
        "mutants",
        "the planted bugs",
        minutes=6,
        command=(PYTHON, "-m", "tests.mutants", "--sample=0"),
    ),
    *(
        Step(
            f"servers-{number}",
            f"virtual servers with Debian {number}",
            minutes=75 if number == "12" else 100,
            paths=("tests/servers",),
            ignored=ONLY_ON_13 if number == "12" else (),
            markers=(),
            environment=(setting := f"VMPOOL_SERVERS_RELEASE={release}",),
            stop_command=("env", setting, PYTHON, "-m", "tests.support.servers", "down"),
        )
        for number, release in DEBIAN.items()
    ),
    *(
        Step(
            f"bare-{number}",
            f"make test on a minimal Debian {number}",
            minutes=10,
            minutes_max=90,
            command=("make", "test"),
            release=release,
        )
        for number, release in (DEBIAN | {"testing": "testing"}).items()
    ),
    *(
        Step(
            f"system-{number}",
            f"make test-system on a minimal Debian {number}",
            minutes=45,
            minutes_max=120,
            command=("make", "test-system"),
            release=release,
        )
        for number, release in (DEBIAN | {"testing": "testing"}).items()
    ),
    Step(
        "newest",
        "CI with the newest dependencies",
        minutes=38,
        minutes_max=110,
        command=("deploy/try-newest.sh",),
    ),
)
