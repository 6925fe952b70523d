"""A restore asks rather than guesses, and retention keeps what a restore would ask about (I48)."""

from datetime import UTC, datetime
from typing import Any, Final

import pytest

from shared.backup.deletion import ChangeRefused, select_deletions
from shared.backup.restore_points import RestorePoint
from shared.backup.retention import Retention
from shared.backup.selection import AmbiguousRestorePoint, select_restore_point

NOW: Final = datetime(2027, 1, 1, tzinfo=UTC)
State = dict[str, Any]
OWN: Final[State] = {"devices": "0,1"}
LOST_0: Final[State] = {"devices": "", "diskless": True, "lost_devices": "0,1", "lost": "os, data"}
LOST_1: Final[State] = {"devices": "0", "lost_devices": "1", "lost": "data"}
DISKLESS: Final[State] = {"diskless": True}


def of(writer: str, owner: str | None = None) -> State:
    """A backup that the pool `writer` has made, and that `owner` has taken over. "" is this pool."""
    owner = writer if owner is None else owner
    return OWN | {"writer": writer, "owner": owner, "foreign": bool(owner)}


def history(*states: State) -> list[RestorePoint]:
    """One backup an hour, on the same day."""
    return [
        RestorePoint(made=f"2026-12-01T{hour:02}-00-00Z", sequence=hour + 1, **state)
        for hour, state in enumerate(states)
    ]


@pytest.mark.parametrize(
    "states",
    [
        pytest.param([of("test"), OWN], id="own after foreign"),
        pytest.param([of("lost"), of("lost")], id="only one other pool"),
        pytest.param([of("first", "second"), of("second")], id="successor that took over"),
        pytest.param([OWN, LOST_1, {"devices": "0"}], id="loss accepted"),
        pytest.param([DISKLESS, DISKLESS], id="never had a disk"),
    ],
)
def test_the_newest_backup_is_the_default(states: list[State]) -> None:
    points = history(*states)
    assert select_restore_point(points) == points[-1]


@pytest.mark.parametrize(
    ("states", "candidates"),
    [
        pytest.param([OWN, OWN, of("test")], [1, 2], id="foreign after own"),
        pytest.param([of("production"), of("test")], [0, 1], id="two other pools"),
        pytest.param([OWN, of("test", "")], [0, 1], id="taken over by this pool"),
        pytest.param([of("", "test"), of("test")], [0, 1], id="taken over by the other pool"),
        pytest.param([OWN, OWN, LOST_1, LOST_1], [1, 3], id="lost disk"),
        pytest.param([OWN, LOST_1, LOST_1, LOST_0], [0, 2, 3], id="two losses"),
        pytest.param([OWN, {"devices": "0"}, LOST_1], [0, 2], id="lost before the update"),
        pytest.param([{"devices": "?,?"}, {"devices": "?"}, LOST_1], [0, 2], id="0.3.0 on S3"),
        pytest.param([OWN, OWN, DISKLESS, DISKLESS], [1, 3], id="filled by 0.3.0"),
        pytest.param([OWN, OWN | {"damage": "x"}, LOST_1], [0, 1, 2], id="damaged last copy"),
    ],
)
def test_an_ambiguous_default_is_refused_and_retention_keeps_its_candidates(
    states: list[State], candidates: list[int]
) -> None:
    points = history(*states)
    for prefix in ("", "2026-12-01"):
        with pytest.raises(AmbiguousRestorePoint) as refusal:
            select_restore_point(points, prefix)
        assert [x for x in points if x.made in str(refusal.value)] == [
            points[i] for i in candidates
        ]
    assert all(select_restore_point(points, x.made) == x for x in points)
    others = [x for i, x in enumerate(points) if i not in candidates and not x.foreign]
    assert select_deletions(points, Retention(daily=1), NOW) == others


def test_retention_releases_the_last_backup_of_a_disk_when_its_loss_is_accepted() -> None:
    points = history(OWN, LOST_1, {"devices": "0"})
    assert select_deletions(points, Retention(daily=1), NOW) == points[:2]


@pytest.mark.parametrize("state", [of("test"), {"pinned": True}])
def test_no_request_deletes_a_foreign_or_pinned_backup(state: State) -> None:
    points = history(state, OWN, OWN)
    assert select_deletions(points, Retention(daily=1), NOW) == [points[1]]
    with pytest.raises(ChangeRefused, match=points[0].made):
        select_deletions(points, [x.made for x in points], NOW)
