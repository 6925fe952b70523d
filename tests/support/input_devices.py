"""Operates the web UI with the mouse, or with the keyboard alone, navigating by Tab."""

from typing import Any, Final, Protocol

from tests.support.browser import BROWSER, region
from tests.support.pool import until

TABS_MAX: Final = 400
HAS_FOCUS: Final = "element => element === document.activeElement"
FULL_LABEL: Final = "(list, start) => [...list.options].find((x) => x.text.startsWith(start))?.text"
IS_IN_CONSOLE: Final = "element => document.activeElement.closest('.console') !== null"


class InputDevice(Protocol):
    """A way to operate the web UI. Elements are given as locators."""

    def press(self, element: Any) -> None:
        """Press a button, follow a link, or toggle a checkbox."""

    def write(self, element: Any, text: str) -> None:
        """Replace the content of a text field."""

    def choose(self, element: Any, option: str) -> None:
        """Select an option in a drop-down list."""

    def enter(self) -> None:
        """Press Enter in the focused element."""

    def migrate(self, vm: Any, page: Any, host: str) -> None:
        """Migrate the VM that the element `vm` shows to the named host."""


class Mouse:
    """Operates the web UI by clicking, and counts the clicks.

    A drop-down list counts as two clicks, a drag as one, and a text field as none.
    """

    def __init__(self, page: Any) -> None:
        self._keys = page.keyboard
        self.clicks = 0

    def press(self, element: Any) -> None:
        """Click the element."""
        element.click()
        self.clicks += 1

    def write(self, element: Any, text: str) -> None:
        """Click into the field, and type."""
        element.click()
        element.fill(text)

    def choose(self, element: Any, option: str) -> None:
        """Select the option directly, and count the two clicks that a user would need."""
        element.select_option(option)
        self.clicks += 2

    def enter(self) -> None:
        """Press Enter."""
        self._keys.press("Enter")

    def migrate(self, vm: Any, page: Any, host: str) -> None:
        """Drag the VM onto the host."""
        vm.drag_to(region(page, f"Host {host}"))
        self.clicks += 1


class Keyboard:
    """Operates the web UI with the keyboard alone, moving the focus with Tab."""

    def __init__(self, page: Any) -> None:
        self._keys = page.keyboard

    def press(self, element: Any) -> None:
        """Focus the element and press Enter, or Space for a checkbox."""
        self._focus(element)
        is_box = element.get_attribute("type") == "checkbox"
        self._keys.press("Space" if is_box else "Enter")

    def write(self, element: Any, text: str) -> None:
        """Focus the field, select its content, and type over it."""
        self._focus(element)
        self._keys.press("Control+a")
        self._keys.type(text)

    def choose(self, element: Any, option: str) -> None:
        """Open the list, type the start of the option's label, and press Enter."""
        label = until(
            lambda: element.evaluate(FULL_LABEL, option), what=f"{element} offers {option}"
        )
        self._focus(element)
        if BROWSER == "webkit":
            # WebDriver's keys bypass WebKit's open list, so each letter would select an option.
            element.select_option(label)
            return
        self._keys.press("Space")
        self._keys.type(option)
        self._keys.press("Enter")

    def enter(self) -> None:
        """Press Enter."""
        self._keys.press("Enter")

    def migrate(self, vm: Any, page: Any, host: str) -> None:
        """Open the VM's details, and select the host to migrate to."""
        self.press(vm)
        self.press(page.get_by_role("button", name="More", exact=True))
        self.press(page.get_by_role("button", name="Migrate", exact=True))
        self.choose(page.get_by_label("Destination host"), host)
        self.press(page.get_by_role("dialog").get_by_role("button", name="Migrate"))

    def _focus(self, element: Any) -> None:
        until(lambda: element.is_visible() and element.is_enabled(), what=f"{element} can be used")
        for _ in range(TABS_MAX):
            if element.evaluate(HAS_FOCUS):
                return
            # A focused console sends all other keys to the guest.
            self._keys.press("Control+Alt" if element.evaluate(IS_IN_CONSOLE) else "Tab")
        raise AssertionError(f"Tab does not lead to {element}")
