// Reacts to changes of an element's size.

/**
 * Call `onResize` in the frame after each change of the element's size. Returns a function that
 * ends this.
 *
 * `onResize` may change the size again, for example by adding a scroll bar. Within the observer's
 * own callback, the browser would report that as an error.
 */
export function observeSize(element: Element, onResize: () => void): () => void {
  let request = 0;
  const observer = new ResizeObserver(() => {
    cancelAnimationFrame(request);
    request = requestAnimationFrame(onResize);
  });
  observer.observe(element);
  return () => {
    observer.disconnect();
    cancelAnimationFrame(request);
  };
}
