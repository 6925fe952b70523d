// Checks the current view of the web UI for layout problems, and returns a list of descriptions.
(() => {
  const found = new Set();
  const nameOf = (element) => {
    const label = (element.getAttribute("aria-label") || element.textContent || element.placeholder || "").trim().replace(/\s+/g, " ");
    return `${element.localName}${element.className && typeof element.className === "string" ? `.${element.className.split(" ")[0]}` : ""} "${label.slice(0, 50)}"`;
  };
  const isVisible = (element) => element.checkVisibility({ opacityProperty: true, visibilityProperty: true, contentVisibilityAuto: true });
  const root = document.querySelector("dialog[open]") ?? (innerWidth <= 960 && document.querySelector("aside.panel")) ?? document.body;
  const all = [...(root || document.body).querySelectorAll("*")].filter(isVisible);
  const page = document.documentElement;
  if (page.scrollWidth > page.clientWidth) found.add(`page scrolls horizontally: ${page.scrollWidth} px`);

  const scrollParent = (element) => {
    for (let one = element.parentElement; one; one = one.parentElement) if (/auto|scroll/.test(getComputedStyle(one).overflowX)) return one;
    return null;
  };
  for (const element of all) {
    const style = getComputedStyle(element);
    const box = element.getBoundingClientRect();
    if (box.width === 0 || box.height === 0) continue;
    if (box.right > innerWidth + 1 && !scrollParent(element)) found.add(`outside the viewport: ${nameOf(element)}`);
    if (/auto|scroll/.test(style.overflowX) && element.scrollWidth > element.clientWidth + 1) found.add(`horizontal scrollbar: ${nameOf(element)}`);
    if (style.textOverflow === "ellipsis" && element.scrollWidth > element.clientWidth) {
      const row = [...element.parentElement.children].filter((one) => one !== element);
      const free = row.reduce((sum, one) => sum + unusedWidth(one), 0);
      if (free >= element.scrollWidth - element.clientWidth) found.add(`truncated although ${Math.round(free)} px are free: ${nameOf(element)}`);
    }
    if (element.matches("select") && isTruncated(element)) found.add(`truncated option: ${element.selectedOptions[0]?.text.slice(0, 40)} in ${nameOf(element).slice(0, 40)}`);
    if (element.matches("input") && element.placeholder && !element.value && textWidth(element, element.placeholder) > element.clientWidth - 20) found.add(`truncated placeholder: ${element.placeholder}`);
    if (box.width < 50 && box.height > 90 && element.textContent.trim().length > 5) found.add(`narrow column: ${nameOf(element)}`);
  }
  const targets = all.filter((element) => element.matches("button, a, input, select") && !element.matches(".shortcut"));
  const boxes = targets.map((element) => [element, element.getBoundingClientRect()]).filter(([element, box]) => !isScrolledAway(element, box)).sort(([, one], [, other]) => one.top - other.top);
  // WCAG 2.5.8: a target must measure 24 px, or have equivalent spacing from other targets.
  const middle = (box) => [(box.left + box.right) / 2, (box.top + box.bottom) / 2];
  for (const [one, box] of boxes) {
    if (Math.min(box.width, box.height) >= 24 || one.closest("p, dd") || one.matches("[type=checkbox]")) continue;
    const [x, y] = middle(box);
    const near = boxes.find(([other, b]) => other !== one && Math.hypot(Math.max(b.left - x, x - b.right, 0), Math.max(b.top - y, y - b.bottom, 0)) < 12 && stickyAncestor(other) === stickyAncestor(one));
    if (near) found.add(`small target ${Math.round(box.width)}×${Math.round(box.height)}: ${nameOf(one)} near ${nameOf(near[0])}`);
  }
  boxes.forEach(([one, a], index) => {
    for (let next = index + 1; next < boxes.length && boxes[next][1].top < a.bottom - 2; next += 1) {
      const [other, b] = boxes[next];
      const isOver = b.left < a.right - 2 && a.left < b.right - 2;
      if (isOver && !one.contains(other) && !other.contains(one) && one.closest("aside,header,main") === other.closest("aside,header,main") && stickyAncestor(one) === stickyAncestor(other) && !scrollParent(one)) found.add(`overlap: ${nameOf(one)} and ${nameOf(other)}`);
    }
  });

  const texts = document.createTreeWalker(root || document.body, NodeFilter.SHOW_TEXT);
  for (let count = 0; texts.nextNode() && count < 4_000; count += 1) {
    const text = texts.currentNode;
    if (!text.data.trim() || !isVisible(text.parentElement) || text.parentElement.closest("option, .console")) continue;
    const bad = /\b(NaN|undefined|null|Invalid Date)\b|\[object|(^|\s)-0\b|OpaqueRef/.exec(text.data);
    if (bad) found.add(`text contains ${bad[0]}: ${text.data.slice(0, 60)}`);
    for (const word of text.data.matchAll(/[^\s\-/.,]{2,}/g)) {
      const range = document.createRange();
      range.setStart(text, word.index);
      range.setEnd(text, word.index + word[0].length);
      const boxes = [...range.getClientRects()].filter(({ width }) => width > 0); // WebKit adds an empty rectangle at the end of the previous line.
      const rows = new Set(boxes.map((box) => Math.round(box.top)));
      if (rows.size > 1 && word[0].length < 20 && textWidth(text.parentElement, word[0]) < (text.parentElement.closest("li, div, dd, td, p") ?? text.parentElement).clientWidth / 2) found.add(`broken word ${word[0]} in ${nameOf(text.parentElement)}`);
    }
  }
  if (innerWidth > 2000 && root === document.body) {
    const right = Math.max(...all.filter((element) => element.closest("main") && element.matches("a, button, td, dd, span, input, select")).map((element) => element.getBoundingClientRect().right));
    const edge = document.querySelector("main")?.getBoundingClientRect().right ?? 0;
    if (right < edge * 0.75) found.add(`empty on the right: ${Math.round(right)} of ${Math.round(edge)} px`);
  }
  return [...found];

  function unusedWidth(element) {
    const range = document.createRange();
    range.selectNodeContents(element);
    const style = getComputedStyle(element);
    return Math.max(0, element.clientWidth - parseFloat(style.paddingLeft) - parseFloat(style.paddingRight) - range.getBoundingClientRect().width);
  }
  /** Return whether an element is scrolled out of view in a scrolling ancestor. */
  function isScrolledAway(element, box) {
    for (let one = element.parentElement; one; one = one.parentElement) {
      const { top, bottom } = one.getBoundingClientRect();
      if (/auto|scroll/.test(getComputedStyle(one).overflowY) && one !== document.body && (box.top >= bottom - 2 || box.bottom <= top + 2)) return true;
    }
    return false;
  }
  /** Return the nearest sticky or fixed ancestor (or the element), which may overlap other content. */
  function stickyAncestor(element) {
    for (let one = element; one; one = one.parentElement) if (/sticky|fixed/.test(getComputedStyle(one).position)) return one;
    return null;
  }
  function textWidth(element, text) {
    const canvas = (textWidth.canvas ??= document.createElement("canvas").getContext("2d"));
    canvas.font = getComputedStyle(element).font;
    return canvas.measureText(text).width;
  }
  function isTruncated(select) {
    return textWidth(select, select.selectedOptions[0]?.text ?? "") > select.clientWidth - 32;
  }
})();
