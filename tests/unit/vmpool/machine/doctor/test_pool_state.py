"""`vmpool doctor` lists the subjects that a pool treats as groups only by default."""

from vmpool.machine.doctor.pool_state import check_assumed_groups


def test_a_subject_from_before_users_and_groups_were_told_apart_is_named() -> None:
    subjects = {
        "old": {"subject_identifier": "admins", "is_group": True, "other_config": {}},
        "said": {
            "subject_identifier": "staff",
            "is_group": True,
            "other_config": {"subject-is-group": "true"},
        },
        "own": {"subject_identifier": "anna", "is_group": False, "other_config": {}},
    }
    (finding,) = check_assumed_groups(subjects)
    assert finding.text.startswith("admins ")
    assert "vmpool user create admins --external" in finding.advice
