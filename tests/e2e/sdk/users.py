"""The password and the sessions of the users that tests create."""

PASSWORD = "correct horse"
