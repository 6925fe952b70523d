"""The steps with all tests that CI does not run, in their order. suites.py divides them.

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
        minutes: the estimated duration without the setup, for files that have none in the record.
        setup_minutes: the time to prepare systems and packages, which each resumed run needs again.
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
    setup_minutes: float = 0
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
    def estimate_s(self) -> float:
        """The estimated duration, with the setup."""
        return 60 * (self.setup_minutes + self.minutes)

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


def files_in(directory: str, *names: str) -> tuple[str, ...]:
    """Return the paths of test files in a directory of `tests`, given their subjects."""
    return tuple(f"tests/{directory}/test_{name}.py" for name in names)


PYTHON: Final = ".venv/bin/python"
DEBIAN: Final = {"12": "bookworm", "13": "trixie"}
# The environment of all tests: see repetitions.py and failure_logs.py in tests/support. A prebuilt
# package could be that of another commit or release.
ENVIRONMENT: Final = ("VMPOOL_LENGTH_PERCENT=25", "VMPOOL_TEST_LOG_LINES=1000", "VMPOOL_PACKAGE=")
# Each of these files occupies about one CPU for a long time. All but the last bring their own
# kernel, and run the storage tests that this machine's kernel may have no drivers for.
STORAGE: Final = (
    *files_in("contract/storage", "other_kernel", "other_kernel_iscsi", "other_kernel_lvm"),
    "tests/contract/storage/test_machine_luns.py",
    "tests/e2e/test_ageing.py",
)
# Each of these files runs three such kernels, which would starve the hosts of other lab tests.
# They also run one at a time, because the periodic checks of their agents take much of the CPU.
SAN: Final = (
    "tests/e2e/lab/confined_moves",
    *files_in("e2e/lab", "san_backups", "san_faults", "san_path_loss", "san_restore"),
)
# Nothing may run beside these files. The first two overload the machine on purpose, and the others
# check documented recovery times.
ALONE: Final = (
    *files_in("e2e/lab", "load_balancing", "short_leases", "nfs_locks"),
    "tests/e2e/cluster/test_faults.py",
)
# Each of these files boots Debian many times, and needs a whole CPU to end within its time limit.
DEBIAN_GUESTS: Final = files_in("e2e/lab", "debian_life", "guides")
# This file runs three installed pools. A Debian guest beside them does not boot in 15 minutes.
FAULT_MATRIX: Final = files_in("e2e/lab", "fault_matrix")
# Debian 13 runs all other files of their areas. Debian 12 repeats the files that depend on its apt,
# systemd, libvirt, QEMU, Ceph or AppArmor profiles (docs/development/tests.md#the-release-check).
ONLY_ON_12: Final = files_in("e2e/lab", "update_from_release")
INSTALLED_ON_12: Final = (
    *ONLY_ON_12,
    *files_in("e2e/lab", "first_installation", "package", "repository", "update_in_place"),
    *files_in("e2e/lab", "systemd", "service_restarts", "bridged_machines"),
    *files_in("e2e/lab", "installed_guests", "vmware_cutover"),
)
NOT_INSTALLED_13: Final = ("tests/servers", *ONLY_ON_12, *DEBIAN_GUESTS, *FAULT_MATRIX)
CEPH_ON_12: Final = ("tests/contract", *files_in("e2e/lab", "ceph_fencing", "ceph_guests"))
SERVERS_ON_12: Final = files_in(
    "servers", "boot", "file_restore", "iscsi", "migration", "running_guest", "uefi", "validate"
)
# These directories test the release's libvirt, QEMU and restic.
PROGRAMS: Final = ("tests/contract", "tests/integration/backup")
# These files test leases and elections with simulated guests. They depend only on the kernel, Python
# and the pinned nats-server, which a minimal system of another release does not change.
SAME_ON_13: Final = (
    *files_in("e2e/cluster", "handover", "hosts", "masters", "schedules"),
    "tests/e2e/lab/test_outages.py",
    "tests/integration/agent/test_watchdog.py",
    "tests/integration/hosts",
)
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
.venv/bin/vmpool sim --restore --seeds 200 --resume $TMPDIR/seeds --seed {seed}000
"""
OPERATION_CAMPAIGN: Final = """
.venv/bin/vmpool sim --install --seeds 80 --resume $TMPDIR/seeds --seed {seed}000; first=$?
.venv/bin/vmpool sim --move --seeds 120 --resume $TMPDIR/seeds --seed {seed}000 && exit $first
"""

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
        minutes=50,
        paths=("tests/e2e",),
        ignored=("tests/e2e/lab", *STORAGE, *ALONE),
        without=("ceph", "installed"),
        workers=3,
    ),
    Step(
        "lab-shared",
        "real hosts in namespaces",
        minutes=92,
        setup_minutes=5,
        minutes_max=90,
        paths=("tests/e2e/lab",),
        ignored=(*ALONE, *SAN),
        without=("ceph", "installed"),
        workers=3,
        environment=("VMPOOL_SEED={seed}",),
    ),
    Step("lab-san", "real hosts with a SAN", minutes=90, minutes_max=90, paths=SAN),
    Step("lab-overload", "tests that need both CPUs", minutes=30, paths=ALONE),
    *(
        Step(
            f"programs-{number}",
            f"libvirt, QEMU and restic of Debian {number}",
            minutes=8 if number == "12" else 14,
            setup_minutes=3,
            paths=PROGRAMS,
            ignored=STORAGE,
            markers=("nightly",) if number == "12" else (),  # CI never sees Debian 13.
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
            setup_minutes=3,
            paths=CEPH_ON_12 if number == "12" else ("tests",),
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
            minutes=46 if number == "12" else 100,
            setup_minutes=5,
            minutes_max=90,
            paths=INSTALLED_ON_12 if number == "12" else ("tests",),
            ignored=() if number == "12" else NOT_INSTALLED_13,
            markers=("installed",),
            workers=3,
            environment=(f"VMPOOL_LAB_RELEASE={release}",),
        )
        for number, release in DEBIAN.items()
    ),
    Step(
        "installed-guests",
        "Debian guests and the guides on Debian 13",
        minutes=30,
        setup_minutes=5,
        minutes_max=90,
        paths=DEBIAN_GUESTS,
        markers=("installed",),
        workers=2,
        environment=(f"VMPOOL_LAB_RELEASE={DEBIAN['13']}",),
    ),
    Step(
        "installed-faults",
        "the fault matrix on Debian 13",
        minutes=20,
        setup_minutes=5,
        paths=FAULT_MATRIX,
        markers=("installed",),
        environment=(f"VMPOOL_LAB_RELEASE={DEBIAN['13']}",),
    ),
    Step(
        "storage",
        "ageing, and drivers under User Mode Linux",
        minutes=54,
        minutes_max=110,
        paths=STORAGE,
        workers=3,
        environment=("VMPOOL_AGEING_SEED={seed}", "VMPOOL_LENGTH_PERCENT=15"),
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
        workers=2,
        environment=("VMPOOL_SIM_SEEDS=200",),
    ),
    Step(
        "sim-seeds",
        "1,000 fresh seeds",
        minutes=30,
        minutes_max=120,
        command=("sh", "-c", CAMPAIGN),
    ),
    Step(
        "sim-restores",
        "200 fresh seeds with a pool restore",
        minutes=7,
        command=("sh", "-c", RESTORE_CAMPAIGN),
    ),
    Step(
        "sim-operations",
        "80 fresh seeds with installations, and 120 with moves",
        minutes=22,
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
    Step(
        "faults-lab",
        "20 injections on QEMU",
        minutes=7,
        command=(PYTHON, "-m", "bench.faults", "--seed={seed}", "--hypervisor=lab"),
    ),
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
            minutes=20 if number == "12" else 130,
            setup_minutes=10,
            paths=SERVERS_ON_12 if number == "12" else ("tests/servers",),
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
        for number, release in DEBIAN.items()
    ),
    Step(
        "system-13",
        "CI's tests with real processes on Debian 13",
        minutes=30,
        setup_minutes=3,
        paths=("tests/e2e", "tests/integration"),
        # The last file creates its own Debian 13, which is not possible inside a minimal system.
        ignored=(*PROGRAMS, *SAME_ON_13, "tests/e2e/lab/test_releases.py"),
        markers=(),
        without=("nightly",),
        workers=4,
        release=DEBIAN["13"],
    ),
)
