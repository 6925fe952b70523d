"""The web UI's static files, as they are built and served."""

import gzip
import hashlib
import re
import tomllib
from typing import Final

import httpx

from pool_master.shell.server.web_ui import UI_DIRECTORY
from shared.alerts.catalog import ALERT_TYPES
from tests.support.http import LOOPBACK, TIMEOUT_S, FakeApi, raw, serving

SOURCES: Final = UI_DIRECTORY.parents[1] / "ui"
FIRST_LOAD_BYTES_MAX: Final = 50 * 1024
OUTSIDE: Final = ("../config.py", "..%2fconfig.py", "%2e%2e/config.py", "//etc/passwd", "sources")
OUTSIDE_DOCS: Final = ("docs/../README.md", "docs/%2e%2e/README.md", "docs/generate.py")


def test_the_web_ui_is_built_from_its_sources() -> None:
    lines = (UI_DIRECTORY / "sources.sha256").read_text().splitlines()
    built_from = {name: digest for digest, name in (line.split("  ") for line in lines)}
    sources = (path for path in (SOURCES / "src").rglob("*") if path.is_file())
    paths = [*sources, SOURCES / "package-lock.json"]
    present = {
        path.relative_to(SOURCES).as_posix(): hashlib.sha256(path.read_bytes()).hexdigest()
        for path in paths
    }
    assert built_from == present, "build it again: make page"


def test_the_first_load_is_small() -> None:
    """Everything but the first view is loaded on demand by `import()`."""
    wanted, found = ["index.html", "main.css", "main.js"], set[str]()
    while wanted:
        name = wanted.pop()
        found.add(name)
        text = (UI_DIRECTORY / name).read_text()
        imported = re.findall(r'(?:from|import)"\./([^"]+)"', text) if name.endswith(".js") else []
        wanted += [each for each in imported if each not in found]
    assert len(found) > 3, "main.js imports what it shares with the other parts"
    assert sum(len(gzip.compress((UI_DIRECTORY / name).read_bytes())) for name in found) < (
        FIRST_LOAD_BYTES_MAX
    )


async def test_a_file_is_sent_again_only_after_it_has_changed() -> None:
    async with serving(FakeApi()) as server, httpx.AsyncClient(timeout=TIMEOUT_S) as client:
        url = f"http://{LOOPBACK}:{server.port}/ui/"
        first = await client.get(url)
        again = await client.get(url, headers={"If-None-Match": first.headers["etag"]})
    assert (first.status_code, first.headers["content-type"]) == (200, "text/html; charset=utf-8")
    assert first.headers["content-encoding"] == "gzip"
    assert "default-src 'none'" in first.headers["content-security-policy"]
    assert (again.status_code, again.content) == (304, b"")


async def test_a_browser_finds_the_web_ui_by_the_machines_name_alone() -> None:
    async with serving(FakeApi()) as server, httpx.AsyncClient(timeout=TIMEOUT_S) as client:
        url = f"http://{LOOPBACK}:{server.port}/"
        asked = {"Accept": "text/html,application/xhtml+xml;q=0.9,*/*;q=0.8"}
        browser = await client.get(url, headers=asked)
        other = await client.get(url)
    assert browser.headers["location"] == "/ui/"
    assert other.text.startswith("vmpool")


async def test_the_web_ui_may_call_only_the_pools_masters() -> None:
    api = FakeApi()
    api.masters = ("master2", "fd00::2", "master3:8443")
    async with serving(api) as server, httpx.AsyncClient(timeout=TIMEOUT_S) as client:
        port = server.port
        answer = await client.get(f"http://{LOOPBACK}:{port}/ui/")
    *_, allowed = answer.headers["content-security-policy"].split("; ")
    places = [f"master2:{port}", f"[fd00::2]:{port}", "master3:8443"]
    schemes = [f"{scheme}://{place}" for place in places for scheme in ("http", "ws")]
    assert allowed.split() == ["connect-src", "'self'", *schemes]


async def test_nothing_outside_the_web_ui_is_served() -> None:
    async with serving(FakeApi()) as server:
        for path in (*OUTSIDE, *OUTSIDE_DOCS):
            async with raw(server.port) as client:
                await client.send(f"GET /ui/{path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
                status, _, body = await client.read_response()
                assert (status, body) == (404, b""), path


async def test_the_documentation_of_each_view_and_alert_is_served() -> None:
    navigation = (SOURCES / "src/navigation/navigation.ts").read_text()
    targets = re.findall(r'docs: "([^"]+)"', navigation)
    assert len(targets) == navigation.count('view: "')
    targets += [f"reference/alerts.md#{name}" for name in ALERT_TYPES]
    async with serving(FakeApi()) as server, httpx.AsyncClient(timeout=TIMEOUT_S) as client:
        pages = {
            name: await client.get(f"http://{LOOPBACK}:{server.port}/ui/docs/{name}")
            for name in {"", *(target.partition("#")[0] for target in targets)}
        }
    assert {page.status_code for page in pages.values()} == {200}
    for name, _, anchor in (target.partition("#") for target in targets):
        assert not anchor or f'id="{anchor}"' in pages[name].text, anchor
    assert 'href="../how-to/runbook/host-lost.md"' in pages["reference/alerts.md"].text
    assert 'href="../' not in pages[""].text, "files outside the documentation are not served"


async def test_the_documentation_has_the_event_schema_and_no_inline_styles() -> None:
    async with serving(FakeApi()) as server, httpx.AsyncClient(timeout=TIMEOUT_S) as client:
        reference = f"http://{LOOPBACK}:{server.port}/ui/docs/reference"
        schema = await client.get(f"{reference}/event.schema.json")
        limits = await client.get(f"{reference}/limits.md")
    assert "$defs" in schema.json()
    assert '<td align="right">' in limits.text
    assert "style=" not in limits.text, "the content security policy blocks inline styles"


def test_the_wheel_contains_every_page_of_the_documentation() -> None:
    root = SOURCES.parent
    settings = tomllib.loads((root / "pyproject.toml").read_text())["tool"]["setuptools"]
    installed = {
        f"{directory}/{path.name}"
        for directory, patterns in settings["data-files"].items()
        for pattern in patterns
        for path in root.glob(pattern)
    }
    paths = (path for path in root.glob("docs/**/*") if path.suffix in {".md", ".png", ".json"})
    pages = {f"share/doc/vmpool/{path.relative_to(root)}" for path in paths}
    assert pages <= installed
