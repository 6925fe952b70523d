"""Looks up RBD images, blocklists their clients and stores heartbeats, through Ceph's bindings.

The program runs in the system's Python, for which Debian builds the bindings, and imports nothing
from vmpool. Its arguments are Ceph's options, a method of `Cluster`, and a file with the request.
It prints its result as JSON, and exits with an errno.

The monitors commit a blocklist entry to a new OSD map, which the OSDs learn at their own pace. But
a placement group answers a request only when its map is at least as new as the client's. One read
from each placement group, by a client that has the new map, therefore proves that all enforce it.
"""

import errno
import json
import os
import sys
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import datetime
from importlib import import_module
from itertools import count
from pathlib import Path
from typing import Any, Final

# The monitors commit concurrent commands together, but only about once a second.
_THREADS: Final = 64
_NAMES_PER_PREFIX_MAX: Final = 64
# Key of stored data: do not reword.
_HEARTBEAT_OBJECT: Final = "vmpool-hosts"
HEARTBEAT_TIMEOUT_S: Final = 10
_MASK: Final = 0xFFFF_FFFF
_MIX_SHIFTS: Final = ((13, 8, 13), (12, 16, 5), (3, 10, 15))


def object_hash(name: bytes) -> int:
    """Return the hash that selects an object's placement group, for a name of up to 8 bytes.

    This is Bob Jenkins's `lookup2`, which Ceph calls `rjenkins`.
    """
    a = 0x9E37_79B9 + int.from_bytes(name[:4], "little")
    b = 0x9E37_79B9 + int.from_bytes(name[4:], "little")
    c = len(name)
    for first, second, third in _MIX_SHIFTS:
        a = ((a - b - c) ^ (c >> first)) & _MASK
        b = ((b - c - a) ^ (a << second)) & _MASK
        c = ((c - a - b) ^ (b >> third)) & _MASK
    return c


def names_in_all_groups(group_count: int) -> list[str]:
    """Return object names among which each of a pool's placement groups has at least one."""
    residues, names = 1 << (group_count - 1).bit_length(), dict[int, str]()
    candidates = (f"{number:x}" for number in count())
    while len(names) < residues:
        name = next(candidates)
        names.setdefault(object_hash(name.encode()) % residues, name)
    return list(names.values())


class Cluster:
    """A connection to a pool. The public methods are the requests."""

    def __init__(self, options: list[str], pool: str) -> None:
        self._rados, self._rbd = import_module("rados"), import_module("rbd")
        user = next((x.removeprefix("--id=") for x in options if x.startswith("--id=")), None)
        self._cluster = self._rados.Rados(rados_id=user)
        self._cluster.conf_parse_argv(options)
        # The owner of a lock that this program breaks has its entry already.
        self._cluster.conf_set("rbd_blocklist_on_break_lock", "false")
        self._cluster.connect()
        self._pool = self._cluster.open_ioctx(pool)

    def images(self, prefixes: list[str]) -> list[str]:
        """Return the first image names with each prefix, from the index that `rbd ls` reads."""
        names: list[str] = []
        for prefix in prefixes:
            with self._rados.ReadOpCtx() as read:
                found, _ = self._pool.get_omap_vals(
                    read, "", f"name_{prefix}", _NAMES_PER_PREFIX_MAX
                )
                self._pool.operate_read_op(read, "rbd_directory")
                names += (key.removeprefix("name_") for key, _ in found)
        return names

    def heartbeats(self, host: str) -> None:
        """Respond to each line of the input with the heartbeats of the hosts that it names.

        A line also has the new heartbeat of `host`, or "". All heartbeats are in hexadecimal.
        """
        for mine, others in map(json.loads, sys.stdin):
            if mine:
                # A host that cannot write, as to a full pool, must still learn of its death.
                with suppress(self._rados.Error), self._rados.WriteOpCtx() as write:
                    self._pool.set_omap(write, (host,), (bytes.fromhex(mine),))
                    self._pool.operate_write_op(write, _HEARTBEAT_OBJECT)
            sys.stdout.write(f"{json.dumps(self._heartbeats_of(others) if others else {})}\n")
            sys.stdout.flush()

    def _heartbeats_of(self, hosts: list[str]) -> dict[str, str]:
        with suppress(self._rados.ObjectNotFound), self._rados.ReadOpCtx() as read:
            found, _ = self._pool.get_omap_vals_by_keys(read, tuple(hosts))
            self._pool.operate_read_op(read, _HEARTBEAT_OBJECT)
            return {host: record.hex() for host, record in found}
        return {}

    def watchers(self, volumes: list[str]) -> dict[str, Any]:
        """Return this client's own address, and the watchers of each image."""
        found = _concurrently(lambda volume: self._inspect(volume, ())["watchers"], volumes)
        return {"own": self._cluster.get_addrs(), "watchers": found}

    def blocklist(self, orders: list[tuple[str, list[str]]], lifetime_s: int) -> list[Any]:
        """Fence the clients of each image, and return the image's remaining owners and watchers."""
        self.renew([client for _, clients in orders for client in clients], lifetime_s)
        if (code := self._cluster.wait_for_latest_osdmap()) < 0:
            raise OSError(-code, "the OSD map was not received")
        data_pools = _concurrently(self._data_pool, [volume for volume, _ in orders])
        for pool in self._command("osd pool ls", detail="detail"):
            if pool["pool_id"] in {self._pool.get_pool_id(), *data_pools}:
                self._read_from_all_groups(pool["pool_id"], pool["pg_num"])
        return _concurrently(lambda order: self._inspect(*order), orders)

    def renew(self, clients: list[str], lifetime_s: int) -> float:
        """Add the entries that are missing or short, and return the shortest remaining lifetime."""
        before = self._remaining_s()
        short = [client for client in clients if before.get(client, 0) < lifetime_s / 2]
        _concurrently(lambda client: self._add(client, lifetime_s), short)
        after = self._remaining_s() if short else before
        if missing := [client for client in clients if client not in after]:
            raise OSError(errno.EAGAIN, f"the blocklist entry of {missing[0]} has just expired")
        return min((after[client] for client in clients), default=lifetime_s)

    def retire(self, lifetimes_s: dict[str, int]) -> None:
        """Replace entries with shorter ones. `profile rbd` does not allow their removal."""

        def replace(client: str) -> None:
            with suppress(PermissionError):
                self._command("osd blocklist", blocklistop="rm", addr=client)
            self._add(client, lifetimes_s[client])

        _concurrently(replace, lifetimes_s)

    def check_capability(self) -> None:
        """Raise PermissionError unless the user may add entries. Nothing is added."""
        try:
            self._add("invalid/1", 1)
        except OSError as error:  # The monitors check the capability before the address.
            if error.errno != errno.EINVAL:
                raise

    def _add(self, client: str, lifetime_s: int) -> None:
        """Add an entry. If the client has one, the command succeeds without changing its expiry."""
        self._command("osd blocklist", blocklistop="add", addr=client, expire=float(lifetime_s))

    def _remaining_s(self) -> dict[str, float]:
        now = datetime.now().astimezone()
        entries = self._command("osd blocklist ls")
        return {
            x["addr"]: (datetime.fromisoformat(x["until"]) - now).total_seconds() for x in entries
        }

    def _command(self, prefix: str, **arguments: object) -> Any:
        command = json.dumps({"prefix": prefix, "format": "json", **arguments})
        code, output, reason = self._cluster.mon_command(command, b"")
        if code == -errno.EACCES:
            why = f"the Ceph user may not run `ceph {prefix}`; it needs mon 'profile rbd'"
            raise OSError(errno.EPERM, why)
        if code:
            raise OSError(-code, f"`ceph {prefix}`: {reason}")
        # Newer monitors append the list of blocklisted ranges as a second document.
        return json.JSONDecoder().raw_decode(output.decode().strip() or "null")[0]

    def _read_from_all_groups(self, pool_id: int, group_count: int) -> None:
        def read(name: str) -> None:
            try:
                pool.stat(name)
            except self._rados.ObjectNotFound:
                return

        with self._cluster.open_ioctx2(pool_id) as pool:
            _concurrently(read, names_in_all_groups(group_count))

    def _data_pool(self, volume: str) -> int | None:
        try:
            with self._rbd.Image(self._pool, volume, read_only=True) as image:
                return int(image.data_pool_id())
        except self._rbd.ImageNotFound:
            return None

    def _inspect(self, volume: str, fenced: Iterable[str]) -> dict[str, list[str]]:
        """Break the locks of the `fenced` clients, and return the other owners and the watchers."""
        try:
            # A client that opens an image for reading does not become one of its watchers.
            with self._rbd.Image(self._pool, volume, read_only=True) as image:
                watchers = [watcher["addr"] for watcher in image.watchers_list()]
                locks = dict(image.list_lockers()).get("lockers", ())
        except self._rbd.ImageNotFound:
            return {"owners": [], "watchers": []}
        for client, cookie, address in locks:
            if address in fenced:
                self._break_lock(volume, client, cookie)
        return {"owners": [x for _, _, x in locks if x not in fenced], "watchers": watchers}

    def _break_lock(self, volume: str, client: str, cookie: str) -> None:
        try:
            with self._rbd.Image(self._pool, volume) as image:
                image.break_lock(client, cookie)
        except self._rbd.ImageNotFound:  # Another host has broken the lock.
            return


def _concurrently(function: Any, items: Iterable[Any]) -> list[Any]:
    with ThreadPoolExecutor(_THREADS) as threads:
        return list(threads.map(function, items))


def main() -> int:
    """Execute the request, which has the keys `pool` and `arguments`, and return the exit code."""
    *options, method, path = sys.argv[1:]
    request = json.loads(Path(path).read_bytes())
    if method == "heartbeats":
        options.append(f"--rados-osd-op-timeout={HEARTBEAT_TIMEOUT_S}")
    try:
        result = getattr(Cluster(options, request["pool"]), method)(*request["arguments"])
    except Exception as error:
        if not (number := getattr(error, "errno", None)):
            raise
        sys.stderr.write(str(error))
        return abs(int(number))
    sys.stdout.write(json.dumps(result))
    return 0


if __name__ == "__main__":
    exit_code = main()
    sys.stdout.flush()
    sys.stderr.flush()
    # A normal exit deinitializes OpenSSL while librados's threads still use it, so that the next
    # message from a monitor crashes the process. Disconnecting could wait for a hung cluster.
    os._exit(exit_code)
