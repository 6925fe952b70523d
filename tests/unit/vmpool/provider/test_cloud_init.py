"""A script that was saved on Windows reaches the guest as a clean one."""

from base64 import b64decode

from vmpool.provider.vm_creation import _cloud_init


def test_a_script_loses_its_byte_order_mark_and_carriage_returns() -> None:
    encoded = _cloud_init({"user_data": "\ufeff#!/bin/sh\r\nid\r\n"}, is_cloud_image=False)
    assert b64decode(encoded["user_data"]) == b"#!/bin/sh\nid\n"
