"""Playwright's locator API for Firefox and WebKit: finds elements and acts on them.

Only the subset that our tests use is implemented. Clicks are real browser input events. Mouse and
keyboard actions wait until their locator matches an element that is visible, enabled and not
covered. They fail if it matches several elements.
"""

import json
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from tests.support.pool import until

if TYPE_CHECKING:
    from tests.support.webdriver.page import Page

FIND: Final = Path(__file__).with_name("find.js").read_text()
ELEMENT: Final = "element-6066-11e4-a52e-4f735466cecf"
STATES: Final = {
    "visible": "found.length === 1 && isShown(found[0])",
    "hidden": "!found.some(isShown)",
    "attached": "found.length > 0",
    "detached": "found.length === 0",
}
# Finds the center of the element, once the element is enabled, not animated and not covered.
POINT: Final = """
    if (found.length > 1) throw new Error(`there are ${found.length}`);
    const [element] = found;
    if (!element || !isShown(element) || isDisabled(element)) return null;
    if (element.getAnimations({ subtree: false }).some(({ playState }) => playState === "running")) return null;
    const middle = () => {
        const { left, top, width, height } = element.getClientRects()[0];
        return [Math.floor(left + width / 2), Math.floor(top + height / 2)];
    };
    let [x, y] = middle();
    const at = () => document.elementFromPoint(x, y);
    const isMet = () => element.contains(at()) || at()?.closest("label")?.control === element;
    if (!isMet()) {
        element.scrollIntoView({ block: "center", inline: "center", behavior: "instant" });
        [x, y] = middle();
    }
    if (!isMet()) return null;
"""
# Blocks a click that hits a different element, and records the miss. Content that loads late can
# move the element between the press and the release.
GUARD: Final = """
    window.guard = new AbortController();
    const isIt = ({ target }) => element.contains(target) || target.closest("label")?.control === element;
    for (const name of ["pointerdown", "mousedown", "pointerup", "mouseup", "click"]) {
        const check = (event) => {
            guard.isMissed ||= !isIt(event);
            if (guard.isMissed) (event.preventDefault(), event.stopImmediatePropagation());
        };
        addEventListener(name, check, { capture: true, signal: guard.signal });
    }
"""
# Returns whether the click missed. Firefox returns null if the click has unloaded the page.
UNGUARD: Final = "window.guard?.abort(); return window.guard?.isMissed;"

Step = tuple[Any, ...]


class SearchScope:
    """A scope in which to find elements: a page, or a locator that is resolved on each use."""

    page: Page
    steps: tuple[Step, ...] = ()

    def _within(self, *step: Any) -> Locator:
        return Locator(self.page, (*self.steps, step))

    def get_by_role(
        self, role: str, *, name: str | re.Pattern[str] | None = None, exact: bool = False
    ) -> Locator:
        """Locate elements by ARIA role and accessible name. The flags of a pattern are ignored."""
        wanted = {"pattern": name.pattern} if isinstance(name, re.Pattern) else name
        return self._within("role", role, wanted, exact)

    def get_by_title(self, title: str) -> Locator:
        """Locate elements by a part of their title attribute."""
        return self._within("css", f"[title*={json.dumps(title)} i]")

    def get_by_label(self, text: str, *, exact: bool = False) -> Locator:
        """Locate elements by their label."""
        return self._within("label", text, exact)

    def get_by_placeholder(self, text: str, *, exact: bool = False) -> Locator:
        """Locate input fields by their placeholder."""
        return self._within("placeholder", text, exact)

    def get_by_text(self, text: str, *, exact: bool = False) -> Locator:
        """Locate elements by their text."""
        return self._within("text", text, exact)

    def locator(self, selector: str) -> Locator:
        """Locate elements by CSS or `text=` selectors, which are nested with ` >> `."""
        parts = selector.split(" >> ")
        steps = [
            ("text" if part.startswith("text=") else "css", part.removeprefix("text="))
            for part in parts
        ]
        return Locator(self.page, (*self.steps, *steps))


class Locator(SearchScope):
    """A query for elements, with the actions that a user can perform on them."""

    def __init__(self, page: Page, steps: tuple[Step, ...]) -> None:
        self.page = page
        self.steps = steps

    def __repr__(self) -> str:
        return " ".join(str(part) for step in self.steps for part in step if part)

    def filter(self, *, has_text: str = "", has: Locator | None = None) -> Locator:
        """Keep the elements that contain a match of `has`, or else the text `has_text`."""
        return self._within("having", has.steps) if has else self._within("saying", has_text)

    def nth(self, index: int) -> Locator:
        """Select the match at `index`, counted from 0."""
        return self._within("nth", index)

    @property
    def first(self) -> Locator:
        """The first match."""
        return self.nth(0)

    @property
    def last(self) -> Locator:
        """The last match."""
        return self.nth(-1)

    # --- queries

    def _run(self, script: str, *arguments: Any) -> Any:
        """Run a script with the matching elements in `found`, and return its result."""
        return self.page.run(
            f"{FIND}\nconst found = find(arguments[0]);\n{script}", self.steps, *arguments
        )

    def _wait_and_evaluate(self, condition: str, then: str = "true") -> Any:
        """Wait until the JavaScript `condition` on `found` is true, and return the value of `then`."""
        script = f"return {condition} ? [{then}] : null"
        return until(lambda: self._run(script), what=f"{self} is found")[0]

    def count(self) -> int:
        """Return the current number of matches."""
        return int(self._run("return found.length"))

    def all(self) -> list[Locator]:
        """Return a locator for each current match."""
        return [self.nth(index) for index in range(self.count())]

    def wait_for(self, *, state: str = "visible") -> None:
        """Wait until the element is visible, hidden, attached or detached, as `state` specifies."""
        until(lambda: self._run(f"return {STATES[state]}"), what=f"{self} is {state}")

    def evaluate(self, function: str, argument: Any = None) -> Any:
        """Call a JavaScript function with the first match and `argument`, and return its result."""
        self.wait_for(state="attached")
        return self._run(f"return ({function})(found[0], arguments[1])", argument)

    def _property(self, name: str) -> Any:
        return self._wait_and_evaluate("found.length === 1", f"found[0].{name}")

    def is_visible(self) -> bool:
        """Return whether there is exactly one match and it is visible, without waiting."""
        return bool(self._run(f"return {STATES['visible']}"))

    def is_enabled(self) -> bool:
        """Return whether the element is enabled."""
        return not self.is_disabled()

    def is_disabled(self) -> bool:
        """Return whether the element is disabled."""
        return bool(self._wait_and_evaluate("found.length === 1", "isDisabled(found[0])"))

    def get_attribute(self, name: str) -> str | None:
        """Return the value of an attribute, or None if the element lacks it."""
        return self._property(f"getAttribute({json.dumps(name)})")  # type: ignore[no-any-return]

    def inner_text(self) -> str:
        """Return the element's rendered text."""
        return str(self._property("innerText"))

    def all_inner_texts(self) -> list[str]:
        """Return the rendered text of each current match."""
        return list(self._run("return found.map((element) => element.innerText)"))

    def input_value(self) -> str:
        """Return the value of an input field."""
        return str(self._property("value"))

    def bounding_box(self) -> Any:
        """Return the element's position and size in the viewport."""
        return self._property("getBoundingClientRect().toJSON()")

    # --- actions

    def _wait_for_center(self, then: str = "") -> tuple[int, int]:
        """Wait until the element can be clicked, run the script `then`, and return its center."""
        script = f"{POINT}{then}return [x, y];"
        x, y = until(lambda: self._run(script), what=f"{self} can be used")
        return x, y

    def hover(self) -> None:
        """Move the mouse over the element."""
        self.page.mouse.move(*self._wait_for_center())

    def click(self) -> None:
        """Click the element, retrying if the click misses it."""
        until(self._try_click, what=f"{self} is clicked")

    def _try_click(self) -> bool:
        self.page.mouse.click(*self._wait_for_center(GUARD))
        return not self.page.run(UNGUARD)

    def check(self) -> None:
        """Check a checkbox."""
        if not self._property("checked"):
            self.click()

    def uncheck(self) -> None:
        """Uncheck a checkbox."""
        if self._property("checked"):
            self.click()

    def focus(self) -> None:
        """Give the element the keyboard focus."""
        self._wait_for_center()
        self.evaluate("element => element.focus()")

    def press(self, key: str) -> None:
        """Focus the element, and press a key."""
        self.focus()
        self.page.keyboard.press(key)

    def press_sequentially(self, text: str) -> None:
        """Focus the element, and type a text."""
        self.focus()
        self.page.keyboard.type(text)

    def fill(self, text: str) -> None:
        """Replace the content of a field by typing."""
        self.focus()
        self.evaluate("element => element.select()")
        if text:
            self.page.keyboard.type(text)
        else:
            self.page.keyboard.press("Delete")

    def select_option(self, label: str) -> None:
        """Select the option with this value or label in a drop-down list."""
        self.focus()  # otherwise WebKit fires no event if the same option is selected again
        option = self._wait_and_evaluate(
            f"found[0].querySelectorAll('option').length && {_option(label)}", _option(label)
        )
        self.page.call("ElementClick", id=option[ELEMENT])

    def set_input_files(self, files: Path | list[Path]) -> None:
        """Select one or more files in a file input."""
        paths = files if isinstance(files, list) else [files]
        field = self._wait_and_evaluate("found.length === 1", "found[0]")
        self.page.call("ElementSendKeys", id=field[ELEMENT], text="\n".join(map(str, paths)))

    def dispatch_event(self, name: str) -> None:
        """Dispatch a synthetic mouse event, such as "click", on the first match, even if hidden."""
        event = "new MouseEvent(name, { bubbles: true, cancelable: true })"
        self.evaluate(f"(element, name) => element.dispatchEvent({event})", name)

    def drag_to(self, goal: Locator) -> None:
        """Drag the element onto `goal` with synthetic events, because WebDriver cannot drag."""
        self._wait_for_center()
        goal.wait_for()
        self.evaluate(DRAG.replace("GOAL", json.dumps(goal.steps)))


DRAG: Final = """(element) => {
    const dataTransfer = new DataTransfer();
    const fire = (to, name) =>
        to.dispatchEvent(new DragEvent(name, { bubbles: true, cancelable: true, dataTransfer }));
    fire(element, "dragstart");
    return new Promise((done) => setTimeout(() => {
        const [goal] = find(GOAL);
        fire(goal, "dragover");
        fire(goal, "drop");
        fire(element, "dragend");
        done();
    }, 100));
}"""


def _option(label: str) -> str:
    """Return a JavaScript expression for the option of `found[0]` with this value or label."""
    text = json.dumps(label)
    return f"[...found[0].options].find((x) => x.value === {text} || fits(x.text, {text}, true))"
